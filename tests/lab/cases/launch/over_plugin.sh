#!/usr/bin/env bash
# Installing with `docker plugin` and with `weave launch` is equivalent: launch keeps existing
# settings, and all commands work with both.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"

mesh_up 2 LOG_LEVEL=debug
for number in 1 2; do plain $number c$number; done
one=$(weave 1 attach c1) two=$(weave 2 attach 10.32.0.77/12 c2)
assert_eq "$two" 10.32.0.77
wait_for 5 reaches 1 c1 "$two"
wait_for 5 reaches 2 c2 "$one"
host=$(weave 1 expose)
wait_for 5 on 1 ping -c 1 -W 2 "$two"
wait_for 5 reaches 2 c2 "$host"
weave 1 hide

id=$(d 1 plugin inspect -f '{{.Id}}' "$PLUGIN")
launch 1 --nickname=one --plugin --dns=auto >/dev/null
assert_eq "$(d 1 plugin inspect -f '{{.Id}}' "$PLUGIN")" "$id" 'the plugin'
settings=$(d 1 plugin inspect -f '{{join .Settings.Env "\n"}}' "$PLUGIN")
for setting in LOG_LEVEL=debug WEAVE_NICKNAME=one "WEAVE_PEERS=$UNDERLAY.1 $UNDERLAY.2" WEAVE_DNS=auto; do
  assert_contains "$settings" "$setting"
done
mesh_ready 2
reaches 2 c2 "$one"
run 1 c3 weave
wait_for 5 reaches 2 c2 "$(address 1 c3 weave)"
launch_down
