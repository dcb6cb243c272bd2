#!/usr/bin/env bash
# The Compose example of network policy on the oldest supported engine.
ENGINE=20.10 LAB_TEMPLATES='' exec bash "$(dirname "$0")/compose.sh"
