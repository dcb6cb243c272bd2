#!/usr/bin/env bash
# A ring of four hosts with a password. When UDP between two neighbours is blocked but their mesh
# session stays up, they have no common neighbour, so traffic is relayed over both other hosts.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/partial_mesh.sh"

ring=([1]='4 2' [2]='1 3' [3]='2 4' [4]='3 1')
partial_mesh ring WEAVE_PASSWORD=correct-horse
listeners 4
wait_for 10 uses_transport 1 4 'tunnel the subnet is not trusted'
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}" 4:c4:"${there[4]}"

sever 1 4 udp
begin=$(now_ms)
wait_for 15 reaches 1 c1 "${there[4]}"
echo "link cut: connectivity restored after $(($(now_ms) - begin)) ms"
wait_for 10 uses_transport 1 4 'tunnel traffic is relayed via'
wait_for 10 last_logged 1 4 'tunnel.*relayed via'
has_connections 1 2 || fail "invalid test: the mesh session was lost"
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}" 4:c4:"${there[4]}"
assert_delivered_once 4
