# Installs weave on the hosts of the group `weave`, and makes them one cluster. See docs/guides/ansible.md.
#
# Tasks that handle a token or the recovery key have `no_log`, and neither secret is ever an argument of a command.
- name: Set up weave
  hosts: weave
  become: true
  gather_facts: false
  vars:
    # Keeps the arguments of modules off the hosts' disks.
    ansible_pipelining: true
    is_admin: "{{ inventory_hostname == weave_admin }}"
    is_new: "{{ not host_key.stat.exists }}"
    recovery_key_file: "{{ weave_recovery_key_file | default('~/.weave/' ~ weave_admin ~ '.recovery-key') | expanduser }}"
    token_file: /run/weave-token

  tasks:
    - name: Check the inventory
      ansible.builtin.assert:
        that: [weave_package is defined, weave_admin | default('') in groups.weave]
        fail_msg: Set weave_package to the path of the .deb, and weave_admin to a host of the group 'weave'.
        quiet: true

    - name: Look for the host's key
      ansible.builtin.stat: {path: /var/lib/weave/weave-credentials.json, get_checksum: false, get_mime: false}
      register: host_key

    - name: Refuse to create a second cluster
      when: is_admin and is_new
      vars:
        answers: "{{ groups.weave | map('extract', hostvars) | map(attribute='host_key.stat.exists', default=true) }}"
      ansible.builtin.assert:
        that: [answers is not any, recovery_key_file is not exists]
        fail_msg: >-
          {{ weave_admin }} has no key, but a cluster may exist: another host has a key or was not reached, or the file
          {{ recovery_key_file }} exists. Restore {{ weave_admin }} from a backup, or set weave_admin to another admin.
          To create a cluster, run the playbook on all hosts, and move an old recovery key away.
        quiet: true

    - name: Copy the package
      ansible.builtin.copy: {src: "{{ weave_package }}", dest: /var/cache/weave.deb, mode: "0644"}

    - name: Install the package
      ansible.builtin.apt: {deb: /var/cache/weave.deb}
      # An upgrade restarts the daemon.
      throttle: 1

    - name: Write the configuration
      ansible.builtin.copy:
        dest: /etc/weave/config.toml
        mode: "0644"
        validate: weave-ctl options check %s
        content: |
          # Written by Ansible.
          nickname = {{ inventory_hostname | to_json }}
          token-file = {{ token_file | to_json }}
          {% for name, value in weave_options | default({}) | dictsort %}
          {{ name }} = {{ value | to_json }}
          {% endfor %}
      register: configuration

    - name: Restart a running daemon with it
      when: configuration is changed and not is_new
      ansible.builtin.shell: if systemctl is-active --quiet weave; then weave-ctl restart; fi
      throttle: 1

    - name: Create the cluster
      when: is_admin and is_new
      block:
        # This comes first, because the key is printed only once.
        - name: Make a place for the recovery key
          ansible.builtin.shell: umask 077; mkdir -p {{ directory }} && test -w {{ directory }}
          vars: {directory: "{{ recovery_key_file | dirname | default('.', true) | quote }}"}
          delegate_to: localhost
          become: false

        - name: Run weave init
          ansible.builtin.command: weave-ctl init
          register: created
          # The key is valid even if the daemon then fails to start.
          failed_when: false
          no_log: true

        - name: Save the recovery key
          when: created.stdout is search('-RECOVERY-')
          ansible.builtin.copy:
            content: "{{ created.stdout.split() | select('search', '-RECOVERY-') | first }}\n"
            dest: "{{ recovery_key_file }}"
            mode: "0600"
          delegate_to: localhost
          become: false
          no_log: true
          diff: false

        - name: Report a failure of weave init
          when: created.rc != 0
          ansible.builtin.fail: {msg: "{{ created.stderr }}"}

    # Without a token, `join` keeps a host in its cluster.
    - name: Make sure that the members run
      when: not is_new
      ansible.builtin.command: weave-ctl join
      register: started
      changed_when: "'Nothing was changed' not in started.stdout"
      # The last task waits longer for a connection than the command does.
      failed_when: started.rc != 0 and 'weave runs on' not in started.stdout

    - name: Add new hosts
      when: is_new and not is_admin
      block:
        - name: Ask the admin for a token
          ansible.builtin.command: weave-ctl invite --token-only --expires 10m {{ weave_invite_flags | default('') }}
          delegate_to: "{{ weave_admin }}"
          register: invitation
          failed_when: false
          no_log: true

        - name: Report a failure of weave invite
          when: invitation.rc != 0
          ansible.builtin.fail: {msg: "{{ weave_admin }}: {{ invitation.stderr | default('weave is not installed') }}"}

        - name: Hand the token over
          ansible.builtin.shell: {cmd: "umask 077; cat >{{ token_file }}", stdin: "{{ invitation.stdout }}"}
          no_log: true

        - name: Run weave join
          ansible.builtin.shell: trap 'rm {{ token_file }}' EXIT; weave-ctl join
          register: joined
          failed_when: joined.rc != 0 and 'weave runs on' not in joined.stdout

    - name: Wait until traffic reaches the admin
      when: not is_admin
      ansible.builtin.command: weave-ctl ping host:{{ weave_admin }}
      register: probe
      until: probe.rc == 0
      retries: 20
      delay: 3
      changed_when: false
