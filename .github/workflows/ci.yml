name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  # Advisories appear without a commit.
  schedule:
    - cron: "17 5 * * 1"

permissions:
  contents: read

# The tests need root, Debian's packages and its kernels, so all jobs run in a privileged container of Debian 12.
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # No stage named means those of the first two tiers.
        stages: ["", third-tier fuzz linux-6.12]
    container:
      image: rust:1.95.0-bookworm
      # Docker's storage driver needs a /tmp that is not itself an overlay.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run ${{ matrix.stages }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() && matrix.stages == '' }}
        with:
          name: test-reports
          path: |
            target/reports
            target/qualify

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: cargo xtask audit --advisories

  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: cargo xtask dist --place "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
