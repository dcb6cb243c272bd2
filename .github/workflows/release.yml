# Pushing the tag vVERSION runs the gate and creates a draft release for a maintainer to publish.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  gate:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and `make release` reads the last commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make release-deps ARCH=arm64
      - run: make release
      - name: Check that the tag matches the version
        run: test "$(release/weave-amd64 --version)" = "weave ${GITHUB_REF_NAME#v}"
      - name: Check the Debian packages
        run: |
          apt-get -qq update
          apt-get -qq install -y --no-install-recommends lintian
          lintian release/*.deb
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release/
          if-no-files-found: error

  # The gate tests another build. See ci.yml for the container's options.
  lab:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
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
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: release
      - run: BINARY=release/weave-amd64 make test-deps lab-test

  draft:
    needs: [gate, lab]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes release/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
