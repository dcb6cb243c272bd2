#!/usr/bin/env bash
# A chain of four hosts that can only reach their neighbours. Intermediate hosts relay unicast,
# broadcast and multicast traffic without duplicates.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/partial_mesh.sh"
trust_underlay

chain=([1]=2 [2]='1 3' [3]='2 4' [4]=3)
partial_mesh chain
listeners 4
begin=$(now_ms)
wait_for 15 reaches 1 c1 "${there[4]}"
wait_for 15 reaches 1 c1 "${there[3]}"
wait_for 15 reaches 2 c2 "${there[4]}"
echo "relayed after $(($(now_ms) - begin)) ms"
for way in '1 4' '4 1' '1 3' '2 4'; do
  wait_for 10 uses_transport $way 'tunnel traffic is relayed via'
done
for way in '1 2' '2 1' '2 3' '3 2' '3 4' '4 3'; do
  wait_for 20 uses_transport $way vxlan
done
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}" 4:c4:"${there[4]}"

assert_delivered_once 4
# Large transfers complete.
d 4 exec -d c4 iperf3 -s
wait_for 5 d 1 exec c1 iperf3 -c "${there[4]}" -n 1K
transfer 1 c1 "${there[4]}" -n 50M >/dev/null
transfer 1 c1 "${there[4]}" -R -n 50M >/dev/null
