#!/usr/bin/env bash
# A chain of four hosts, with containers only at its ends. The relays keep their paths while the idle
# ends depend on them, and give them up afterwards.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/partial_mesh.sh"

chain=([1]=3 [2]=4 [3]='1 4' [4]='2 3')
partial_mesh chain WEAVE_PASSWORD=correct-horse
listeners 2
wait_for 15 uses_transport 1 2 'tunnel traffic is relayed via'
assert_reachable_again 1 c1 "${there[2]}"

# Longer than a relay keeps a path that nothing uses.
pause 40
uses_transport 1 2 'tunnel traffic is relayed via' || fail 'an idle path has lost its relays'
assert_reachable_again 1 c1 "${there[2]}"

for number in 1 2; do on $number nft flush chain inet apart in; done
wait_for 20 uses_transport 1 2 'tunnel the subnet is not trusted'
tunnel_peers() { report "$1" | jq '.tunnel.peers | length'; } # N
for number in 3 4; do wait_for 45 prints 0 tunnel_peers $number; done
assert_reachable_again 1 c1 "${there[2]}"
