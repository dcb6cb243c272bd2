#!/usr/bin/env bash
# With WEAVE_DEFAULT_NETWORK, every host creates the `weave` network on the default subnet. A host
# route that overlaps the range only causes a warning.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

lab_up 2
on 2 ip route add 10.45.3.0/24 via $UNDERLAY.254
plugin_up 2 WEAVE_DEFAULT_NETWORK=true "EXTRA_ARGS=--ipalloc-default-subnet=10.33.0.0/16"
is_there() { [[ $(d "$1" network inspect -f '{{.Driver}}' weave) == weavemesh ]]; }
for number in 1 2; do
  wait_for 10 is_there $number
  assert_eq "$(subnet $number weave)" 10.33.0.0/16
  run_many $number c weave 2
done >"$WORK/addresses"
assert_unique "$WORK/addresses" 4
reaches 1 c1 "$(address 2 c2 weave)"
assert_contains "$(weave 2 status)" "IPALLOC_RANGE 10.32.0.0/12 overlaps routes of this host: 10.45.3.0/24 dev eth0"
assert_omits overlaps warning_lines 1
# Creating the network is idempotent.
kill_daemon 1
wait_for 15 daemon_responds 1
assert_eq "$(d 1 network ls -q -f name=weave | wc -l)" 1 "networks called weave"

# A removed network is recreated as long as the setting is enabled.
for number in 1 2; do
  d $number rm -f c1 c2 >/dev/null
  d $number network rm weave >/dev/null
  wait_for 10 is_there $number
  lab plugin $number disable -f
  lab plugin $number set WEAVE_DEFAULT_NETWORK=false WEAVE_LEGACY_SOCKETS=true
  lab plugin $number enable
  wait_for 10 d $number network rm weave
done
