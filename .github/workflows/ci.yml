name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New security advisories appear without any change here.
  schedule:
    - cron: "17 4 * * 1"
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    name: Gate on Docker Engine ${{ matrix.engine }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        engine: ["20.10", "26", "28"]
    # The gate needs Debian and root. The lab's Engines create cgroups, load kernel modules, and
    # keep their data in /var/lib, which must not be on overlayfs.
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /var/lib
        - /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run
        env:
          ENGINE: ${{ matrix.engine }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: lab-logs-${{ matrix.engine }}
          path: /tmp/weave-lab-tests/test/*.log

  kernels:
    name: Tests on Debian's kernels
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make test-deps kernel-test
