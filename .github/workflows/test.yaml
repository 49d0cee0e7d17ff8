# Tests a change. What is tested is in .ci/run, which also runs on any disposable Debian machine.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      linux-only:
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      # The tests create namespaces, cgroups and overlay mounts, whose files cannot be on the container's own overlay.
      options: --privileged --cgroupns=host --init
      volumes:
        - /tmp
        - /var/lib/copepod
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      # The checkout belongs to the runner's user, and the job runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      # Unpacked programs would be a second overlay on the container's /usr, and the kernel refuses a third for test machines.
      - run: sh .ci/packages tests
      - run: .ci/run
        env:
          COPEPOD_CHECK_ALL: "1"

  client:
    if: ${{ !inputs.linux-only }}
    strategy:
      fail-fast: false
      matrix:
        system: [macos-15, macos-15-intel, windows-2025]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup default 1.95.0
      - run: .ci/test-client
        shell: bash
