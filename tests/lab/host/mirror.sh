#!/usr/bin/env bash
# Prints this machine's Debian mirror, if any, for fetching other releases and building VM images.
# WEAVE_LAB_MIRROR overrides it.
set -euo pipefail
echo "${WEAVE_LAB_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -m 1 '/debian/\?$' || true)}"
