# Runs one check for nightly.yml or release.yml, and uploads its results.
name: Long check

on:
  workflow_call:
    inputs:
      check:
        description: The targets and variables for make
        type: string
        required: true
      binary:
        description: A binary of the artifact "release", to test instead of a new build
        type: string
        default: ""
      minutes:
        description: The time limit
        type: number
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    # See ci.yml for the options.
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /var/lib
        - /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade test builds an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - if: inputs.binary != ''
        uses: actions/download-artifact@v8
        with:
          name: release
          path: release
      - run: make long-deps
      - run: .ci/record.sh "$CHECK"
        env:
          BINARY: ${{ inputs.binary }}
          CHECK: ${{ inputs.check }}
      - name: Keep the logs of the chaos test and the inputs that crashed a fuzzer
        if: failure()
        run: |
          for path in /tmp/weave-chaos fuzz/artifacts; do
            if [ -d "$path" ]; then tar -czf "target/results/${path##*/}.tar.gz" -C "$path" .; fi
          done
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: results ${{ inputs.check }} ${{ github.run_attempt }}
          path: target/results/
