#!/usr/bin/env bash
# Each host in turn is reset and rejoins with a new identity. No range is lost, and all hosts can
# still allocate.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

mesh_up 3
for number in 1 2 3; do wait_for 8 weave $number prime; done
ring=$(ring 1)
ipam_network 3 web --subnet 10.33.0.0/16
for number in 1 2 3; do run $number c$number web; done
for number in 1 2 3; do
  d $number rm -f c$number >/dev/null
  d $number network rm web >/dev/null
  on $number timeout 60 "$BUNDLE/rootfs/weave" reset --yes
  on $number test ! -e /var/lib/weave
  lab plugin $number install "WEAVE_PEERS=$(peer_list 3)"
  admit $((number % 3 + 1)) $number
  wait_for 15 has_connections $number 2
  wait_for 10 has_ring $number
  assert_eq "$(ring $number)" "$ring" "ring of host$number"
  network $number web --ipam-driver "$PLUGIN" --subnet 10.33.0.0/16
  run $number c$number web
done
for number in 1 2 3; do
  echo "host$number $(address $number c$number web)"
  no_conflicts $number || fail "$(ipam $number '.ipam.conflicts[]')"
  wait_for 10 nothing_lost $number
done >"$WORK/addresses"
assert_unique "$WORK/addresses" 3
wait_for 10 reaches 1 c1 "$(address 3 c3 web)"
