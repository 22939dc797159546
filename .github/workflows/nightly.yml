name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

# As in ci.yml, everything runs in a container of Debian 12, and is privileged if it creates hosts.
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        stages: [nightly, long-tests fuzz linux-6.12]
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run ${{ matrix.stages }}
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: test-reports-${{ strategy.job-index }}
          path: |
            target/reports
            target/qualify

  # The runner's kernel has ESP and WireGuard, which the developers' kernels may lack.
  bench:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --volume /tmp
    defaults:
      run:
        # Naming the shell makes a pipeline fail with its first command.
        shell: bash
    steps:
      - uses: actions/checkout@v7
      - run: cargo xtask bench | tee bench.log
      - name: Check that ESP and its rival were measured
        run: |
          grep -F '| weave init, ESP |' bench.log
          grep -F '| kernel WireGuard |' bench.log
          sed -n '/^=== Result/,$p' bench.log >> "$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v7
        with:
          name: bench
          path: target/bench.json

  # Advisories appear without a commit.
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - run: cargo xtask audit --advisories

  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$PWD"
      - run: cargo xtask dist --place "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist
