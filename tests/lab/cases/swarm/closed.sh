#!/usr/bin/env bash
# Without a password, a swarm's mesh admits only swarm nodes. It rejects outside hosts, and
# removed nodes that still have a valid certificate and are unaware of their removal.
. "$(dirname "$0")/../../lib/hosts.sh"

refused() { # N TEXT: host N reports this rejection reason
  weave "$1" status connections | matches -F "$2"
}
is_alone() { has_connections "$1" 0; }
ended_sessions() { # on all hosts
  for number in 1 2 3; do
    on "$number" curl -sf --max-time 60 http://127.0.0.1:6782/metrics | grep ^weave_connection_terminations_total
  done
}

lab_up 3
swarm_make 2
lab plugin all install "WEAVE_PEERS=$(peer_list 3)" WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24
for number in 1 2; do wait_for 40 plugin_known_to_swarm "$number"; done
for number in 1 2; do wait_for 15 has_connections "$number" 1; done
wait_for 15 refused 3 "join this host to the swarm"
is_alone 3 || fail "a host outside the swarm has a peer"

swarm_join 3
wait_for 40 plugin_known_to_swarm 3
mesh_ready 3
network 1 web --attachable --subnet 10.41.0.0/16
network 1 secret --attachable --subnet 10.42.0.0/16 -o encrypted
for number in 1 2 3; do
  run "$number" "c$number" web
  run "$number" "s$number" secret
done
all_reach_all "1:c1:$(address 1 c1 web)" "2:c2:$(address 2 c2 web)" "3:c3:$(address 3 c3 web)"
all_reach_all "1:s1:$(address 1 s1 secret)" "2:s2:$(address 2 s2 secret)" "3:s3:$(address 3 s3 secret)"

# Send text on both networks. Only the unencrypted network's text appears on the wire.
wait_for_preferred_transports
on 2 timeout 300 tcpdump -n -i any -A -s 0 -l udp >"$WORK/wire" 2>"$WORK/dump" &
wait_for 5 grep -q 'listening on' "$WORK/dump"
say() { # CONTAINER ADDRESS TEXT
  on 1 nsenter -t "$(container_pid 1 "$1")" -n bash -c "for i in 1 2 3; do echo $3 >/dev/udp/$2/9; done"
}
say c1 "$(address 2 c2 web)" readable
say s1 "$(address 2 s2 secret)" unreadable
wait_for 10 grep -q readable "$WORK/wire"
sleep 1
on 2 pkill -x tcpdump || true
! grep -q unreadable "$WORK/wire" || fail "a frame of the encrypted network is readable"

# Sessions survive certificate rotation and the promotion of a worker.
before=$(ended_sessions)
d 1 node promote host3 >/dev/null
d 1 swarm ca --rotate --quiet >/dev/null
sleep 5
mesh_ready 3
assert_eq "$(ended_sessions)" "$before" "sessions that ended"

assert_refused "docker node rm" weave 1 remove host2

# After a forced removal, host 2 still considers itself a member.
from_host_2=$(address 2 c2 web)
d 1 node rm --force host2 >/dev/null
wait_for 60 has_connections 1 1
wait_for 60 has_connections 3 1
wait_for 30 reaches_not 1 c1 "$from_host_2"
wait_for 30 refused 2 "this host was removed from the swarm"
reaches 1 c1 "$(address 3 c3 web)"

# The host stays excluded after all daemons restart.
for number in 1 2 3; do kill_plugin "$number"; done
for number in 1 3; do wait_for 40 has_connections "$number" 1; done
wait_for 30 refused 2 "this host was removed from the swarm"
is_alone 2 || fail "the removed host has a peer again"

# The host is readmitted after leaving and rejoining the swarm.
d 2 rm -f c2 s2 >/dev/null
d 2 swarm leave --force >/dev/null
swarm_join 2
for number in 1 2 3; do wait_for 60 has_connections "$number" 2; done
