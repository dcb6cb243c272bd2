#!/usr/bin/env bash
# image_manifests.sh with the classic image store.
STORE=classic LAB_TEMPLATES='' exec bash "$(dirname "$0")/image_manifests.sh"
