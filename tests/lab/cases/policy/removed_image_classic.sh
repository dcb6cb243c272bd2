#!/usr/bin/env bash
# removed_image.sh with the classic image store.
STORE=classic LAB_TEMPLATES='' exec bash "$(dirname "$0")/removed_image.sh"
