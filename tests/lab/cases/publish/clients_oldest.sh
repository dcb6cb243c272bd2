#!/usr/bin/env bash
# Published ports on the oldest supported engine.
ENGINE=20.10 LAB_TEMPLATES='' exec bash "$(dirname "$0")/clients.sh"
