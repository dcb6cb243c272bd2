#!/usr/bin/env bash
# Hosts a and b and the thief t are behind symmetric NATs, so the public host c relays between them.
# `weave remove` on a ends the relayed traffic, and b, which is offline meanwhile, rejoins by itself.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

reaches_from() { in_place "$1" ping -n -c 1 -W 2 "$2" >/dev/null; } # HOST ADDRESS
is_cut_off() { { in_place t ping -n -c 5 -i 0.2 -W 2 "$1" || true; } | matches ' 0 received'; } # ADDRESS
has_lost() { daemon a status peers | matches -E "^$1 +[0-9a-f]+ +no"; } # HOST
is_refused() { daemon t status connections | matches 'this host was removed from the mesh'; }

place middle
place c
cable c eth0 198.51.100.100/24 middle c
number=1
for host in a b t; do
  behind_nat $host $number fully-random
  number=$((number + 1))
done
bridged a b t c
daemons 'a b t c' 198.51.100.100 WEAVE_PASSWORD=first-password
expose a 10.40.0.1/16
expose b 10.40.0.2/16
expose t 10.40.0.3/16
wait_for 60 takes t 'tunnel traffic is relayed via c'
for address in 10.40.0.1 10.40.0.2; do wait_for 30 reaches_from t $address; done

in_place middle ip link set dev b down
wait_for 20 has_lost b
assert_contains "$(daemon a remove --yes --all-except b c)" 'admit removed hosts until then: b'
wait_for 10 is_cut_off 10.40.0.1
wait_for 15 is_refused

in_place middle ip link set dev b up
wait_for 60 reaches_from a 10.40.0.2
is_cut_off 10.40.0.2 || fail "the removed host reaches the member that was offline"
