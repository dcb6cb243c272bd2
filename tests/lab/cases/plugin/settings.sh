#!/usr/bin/env bash
# Invalid settings never stop the plugin. They are reported in the status.
. "$(dirname "$0")/../../lib/hosts.sh"

lab_up 2
within 5 lab plugin 1 install WEAVE_PEERS="$UNDERLAY.2 bad:host:name" WEAVE_MTU=12 WEAVE_PORT=70000 WEAVE_SCOPE=galactic \
  IPALLOC_RANGE=10.32.0.0/33 WEAVE_CONN_LIMIT=-1 LOG_LEVEL=loud WEAVE_HOST=nowhere EXTRA_ARGS="--no-such-flag --nickname=one"
plugin_enabled 1
lab plugin 2 install WEAVE_PEERS=$UNDERLAY.1 WEAVE_NICKNAME=two

wait_for 5 weave 1 status
shown=$(weave 1 status)
for word in WEAVE_PEERS WEAVE_MTU WEAVE_PORT WEAVE_SCOPE IPALLOC_RANGE WEAVE_CONN_LIMIT LOG_LEVEL WEAVE_HOST --no-such-flag; do
  assert_contains "$shown" "$word"
done
assert_omits 'bad:host|galactic|loud|nowhere' report 1
# Valid settings take effect.
wait_for 15 has_connections 1 1
assert_contains "$(weave 2 status)" one
local_network 2 web 10.40
run 1 c1 web
run 2 c2 web
reaches 1 c1 "$(address 2 c2 web)"

# A custom port on both hosts.
for number in 1 2; do
  d $number rm -f c$number >/dev/null
  lab plugin $number disable -f
done
lab plugin 1 set WEAVE_PORT=7000 EXTRA_ARGS= WEAVE_MTU= WEAVE_PEERS= WEAVE_HOST=
lab plugin 2 set WEAVE_PORT=7000 WEAVE_PEERS=$UNDERLAY.1:7000
lab plugin all enable
mesh_ready 2
run 1 c1 web
run 2 c2 web
wait_for 5 reaches 1 c1 "$(address 2 c2 web)"
