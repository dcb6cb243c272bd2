#!/usr/bin/env bash
# Long: it starts before the others.
# Engine 20.10 closes connections on which nothing was asked for five minutes. The daemon does not take that for the
# engine's end: after that time it still asks the engine about containers.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

launch_up 1
sleep 305
plain 1 late
address=$(weave 1 attach late)
assert_contains "$(attached 1 late)" "$address/"
launch_down
