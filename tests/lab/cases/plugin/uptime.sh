#!/usr/bin/env bash
# Engine 20.10 closes API connections after five idle minutes. The daemon must not mistake that for
# an engine shutdown, and must still be able to inspect containers afterwards.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

prefer_engine 20.10
launch_up 1
sleep 305
plain 1 late
address=$(weave 1 attach late)
assert_contains "$(attached 1 late)" "$address/"
launch_down
