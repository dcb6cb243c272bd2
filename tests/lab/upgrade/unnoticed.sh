#!/usr/bin/env bash
# No request or lookup of an application fails during a rolling upgrade.
. "$(dirname "$0")/common.sh"

"$LIB/../cases/restarts/unnoticed.sh"
