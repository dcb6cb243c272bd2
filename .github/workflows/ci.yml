name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    name: gate (${{ matrix.engine || 'Debian' }} engine)
    strategy:
      fail-fast: false
      matrix:
        # Docker's latest release, and then Debian's engines, as in a run without the variable.
        engine: [current, ""]
    env:
      ENGINE: ${{ matrix.engine }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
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
          # The gate compares the golden files with those of earlier commits.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: lab-logs-${{ matrix.engine }}-${{ github.run_attempt }}
          path: /tmp/weave-lab-tests/test/*.log
