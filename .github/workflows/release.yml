# Pushing the tag vVERSION runs the gate, builds and checks the release, and creates a draft for a
# maintainer to publish. The time limits add up to two hours.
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
    timeout-minutes: 45
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user, and the build reads its commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make release-deps ARCH=arm64
      - run: make release
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
          RELEASE_TAG: ${{ github.ref_name }}
      - name: Check the Debian packages
        run: |
          apt-get -qq update
          apt-get -qq install -y --no-install-recommends lintian
          lintian release/*.deb
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: release/
          if-no-files-found: error

  # The parts of `make release-check`, as jobs that can be repeated separately.
  check:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        check: [lab-test, upgrade-test, simulation-test PROFILE=gate]
    uses: ./.github/workflows/long-check.yml
    with:
      check: ${{ matrix.check }}
      binary: release/weave-amd64
      minutes: 75

  draft:
    needs: [gate, check]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: release
      - uses: actions/download-artifact@v8
        with:
          pattern: results *
          path: results
      - run: tar -czf release/check-results.tar.gz results
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes release/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
