name: Bug report
description: Something doesn't work as the manual says.
body:
  - type: markdown
    attributes:
      value: Don't report a vulnerability here. SECURITY.md explains how to report one privately.
  - type: textarea
    attributes:
      label: What happened?
      description: Include the commands that you ran, their output, and what you expected.
    validations:
      required: true
  - type: textarea
    attributes:
      label: Diagnostics
      description: >-
        Run `weave bugreport` on each affected host, and attach the archives. They leave out keys, passwords and tokens,
        but show names, addresses and firewall rules. If you can't share those, paste the output of `weave version` and `weave doctor`.
    validations:
      required: true
