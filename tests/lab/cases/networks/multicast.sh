#!/usr/bin/env bash
# Multicast is opt-in, crosses hosts, and works for a container on two multicast networks.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 2
for name in one:10.40 two:10.41; do local_network 2 "${name%:*}" "${name#*:}" --opt works.weave.multicast; done
local_network 2 plain 10.42

multicast_route() { d "$1" exec "$2" /usr/bin/ip route show | grep -E '^(multicast )?224\.0\.0\.0/4'; }
run 1 plain1 plain
assert_omits 224.0.0.0/4 d 1 exec plain1 /usr/bin/ip route show

run 1 sender one
run 2 receiver one
multicast_route 1 sender >/dev/null || fail "no multicast route"

# Succeeds once the join has reached host 1, and its kernel unless that floods.
forwards() { # GROUP
  local mdb
  weave 1 status multicast | matches -E "^one +$1 +host2" || return 1
  mdb=$(on 1 bridge -n weave mdb show)
  [[ -z $mdb || $mdb == *"grp $1 "* ]]
}

assert_delivered() { # GROUP BYTES: a multicast datagram of this size must arrive
  local address dev
  address=$(address 2 receiver one)
  dev=$(interface 2 receiver "$address")
  d 2 exec receiver sh -c 'rm -f /tmp/heard'
  d 2 exec -d receiver sh -c "socat -u UDP4-RECV:5000,ip-add-membership=$1:$dev,reuseaddr CREATE:/tmp/heard"
  wait_for 10 forwards "$1"
  d 1 exec sender sh -c "truncate -s $2 /tmp/said; socat -u -b 9000 OPEN:/tmp/said,rdonly UDP4-DATAGRAM:$1:5000,ip-multicast-ttl=4"
  arrived() { [[ $(d 2 exec receiver stat -c %s /tmp/heard) == "$1" ]]; }
  wait_for 5 arrived "$2"
  d 2 exec receiver killall socat
}
assert_delivered 239.1.2.3 100
# A fragmented datagram.
assert_delivered 239.1.2.4 5000

# Limited broadcast.
d 2 exec -d receiver sh -c 'rm -f /tmp/heard; socat -u UDP4-RECV:5001 CREATE:/tmp/heard'
broadcast_arrives() {
  d 1 exec sender sh -c 'echo all | socat -u - UDP4-DATAGRAM:255.255.255.255:5001,broadcast'
  d 2 exec receiver test -s /tmp/heard
}
wait_for 5 broadcast_arrives

# Two multicast networks.
d 1 network connect two sender
d 2 run --rm --network one lab true
d 1 run -d --name both --network one lab >/dev/null
d 1 network connect two both
d 1 restart -t 1 both >/dev/null
reaches 2 receiver "$(address 1 both one)"

# The lower subnet gets multicast and broadcast, in whichever order the networks are joined.
run 1 reversed two
d 1 network connect one reversed
for container in sender both reversed; do
  for destination in 224.1.1.1 239.1.1.1 255.255.255.255; do
    assert_contains "$(d 1 exec $container /usr/bin/ip route get $destination)" 'src 10.40.'
  done
done
d 1 network disconnect one reversed
assert_contains "$(d 1 exec reversed /usr/bin/ip route get 239.1.1.1)" 'src 10.41.'
