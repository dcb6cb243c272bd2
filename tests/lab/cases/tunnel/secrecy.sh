#!/usr/bin/env bash
# With a password, all container traffic is encrypted. Through a bulk transfer, a path change and a
# daemon crash, neither the underlay nor the relay sees VXLAN, payloads, container addresses or the
# network name.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3 WEAVE_PASSWORD=correct-horse
# Capture all traffic of hosts 1 and 3. That includes everything the relay sees.
for number in 1 3; do
  on $number tcpdump -Uni eth0 -s 0 -B 262144 -w "$WORK/wire$number.pcap" >/dev/null 2>"$WORK/dump$number" &
  dumps[number]=$!
  wait_for 5 grep -q listening "$WORK/dump$number"
done

local_network 3 secretnet 10.40
for number in 1 2 3; do run $number c$number secretnet; done
for number in 1 2 3; do there[number]=$(address $number c$number secretnet); done
wait_for 10 reaches 1 c1 "${there[2]}"
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}"
for number in 1 2 3; do
  assert_contains "$(weave $number status connections)" tunnel
  assert_contains "$(weave $number status connections)" 'the subnet is not trusted'
  assert_no_vxlan_device $number
done
# The largest packet passes unfragmented: 1500 - (20 + 8 + 40 + 14).
mtu=$(d 1 exec c1 cat "/sys/class/net/$(interface 1 c1 "${there[1]}")/mtu")
assert_eq "$mtu" 1418 "MTU"
reaches_with_mtu 1 c1 "${there[2]}" "$mtu"

scenario 'send the secret text over TCP and by broadcast'
secret=the-quick-brown-fox-jumps-over-the-lazy-dog
d 2 exec -d c2 sh -c "while :; do yes $secret | head -c 300000 | socat -u - TCP-LISTEN:7000,reuseaddr; done"
fetch() { d 1 exec c1 sh -c "socat -u TCP:${there[2]}:7000,connect-timeout=2 - | grep -c ." >"$WORK/lines"; }
wait_for 10 fetch
shout() { d "$1" exec "c$1" sh -c "echo $secret by c$1 | socat -u - UDP-DATAGRAM:10.40.255.255:7001,broadcast"; }
d 1 exec -d c1 sh -c "socat -u UDP-RECV:7001 - >/tmp/heard"
heard() { shout "$1" && d 1 exec c1 grep -q "$secret by c$1" /tmp/heard; }
wait_for 10 heard 3

scenario 'block UDP between hosts 1 and 2 during a bulk transfer, so that host 3 relays'
# The rate is limited because the capture must not drop packets.
d 2 exec -d c2 iperf3 -s
wait_for 5 d 1 exec c1 iperf3 -c "${there[2]}" -n 1K
transfer 1 c1 "${there[2]}" --bidir -b 20M -t 20 >"$WORK/iperf" 2>&1 &
bulk=$!
on 1 nft "add table inet block; add chain inet block in { type filter hook input priority -300; }; add chain inet block out { type filter hook output priority -300; }"
on 1 nft "add rule inet block in ip saddr $UNDERLAY.2 udp dport 6783 drop; add rule inet block out ip daddr $UNDERLAY.2 udp dport 6783 drop"
passed_on() { for way in '1 2' '2 1'; do uses_transport $way 'tunnel traffic is relayed via' || return 1; done; }
wait_for 15 passed_on
wait_for 10 fetch
wait_for 10 heard 2
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}"
on 1 nft delete table inet block
direct() { for way in '1 2' '2 1'; do uses_transport $way 'tunnel the subnet is not trusted' || return 1; done; }
wait_for 15 direct
wait_for 10 fetch
wait $bulk || fail "bulk data: $(<"$WORK/iperf")"

scenario 'a deleted tunnel device is recreated when the next container joins on another host'
on 3 ip -n weave link delete "$(links_in_weave_namespace 3 | grep -oP '^vu-[0-9a-f]{8}(?=@)')"
reaches_not 1 c1 "${there[3]}"
run 1 d1 secretnet
wait_for 10 reaches 1 d1 "${there[3]}"
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}"

ping_start 1 c1 "${there[2]}" "$WORK/ping12"
inside=$(container_pid 2 c2)
answers_all() {
  local number
  for number in 1 3; do on 2 nsenter -t "$inside" -n ping -n -c 1 -w 5 "${there[number]}" || return 1; done
}
kill_daemon 2
begin=$(limit_ms)
wait_for 20 has_connections 2 2
meshed=$(limit_ms)
wait_for 2 answers_all
took=$(($(limit_ms) - meshed))
echo "killed daemon: sessions after $((meshed - begin)) ms, connectivity $took ms later"
ping_stop 1 "$WORK/ping12" >/dev/null
assert_reachable_again 1 c1 "${there[2]}"
wait_for 10 fetch
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}"

for number in 1 3; do on $number pkill -INT -x tcpdump; done
wait "${dumps[@]}" || true
finds() { tcpdump -nr "$wire" -c 1 "$1" 2>/dev/null; } # FILTER: the first packet
# Searches the capture for consecutive binary addresses. grep would treat byte 10 as a newline.
lacks() { # ADDRESS...
  python3 -c '
import sys
raw = [bytes.fromhex(a.replace(":", "")) if ":" in a else bytes(map(int, a.split("."))) for a in sys.argv[2:]]
sys.exit(b"".join(raw) in open(sys.argv[1], "rb").read())' "$wire" "$@"
}
for number in 1 2 3; do mac[number]=$(d $number exec c$number cat "/sys/class/net/$(interface $number c$number "${there[number]}")/address"); done
for number in 1 3; do
  wire=$WORK/wire$number.pcap
  grep -qx '0 packets dropped by kernel' "$WORK/dump$number" || fail "the capture at host$number is incomplete: $(<"$WORK/dump$number")"
  [[ -n $(finds 'udp port 6783 and udp[8] = 0x11') ]] || fail "nothing went through host$number's tunnel"
  [[ -n $(finds 'udp port 6783 and udp[8] = 0x12') ]] || fail "nothing was relayed at host$number"
  # No VXLAN, nothing unencrypted, and nothing but the tunnel, the mesh and the hosts' own ICMP and IGMP.
  assert_empty finds 'udp port 6784'
  assert_empty finds 'udp port 6783 and udp[8] != 0x11 and udp[8] != 0x12'
  assert_empty finds 'ip and not port 6783 and not icmp and not igmp'
  ! grep -qaF brown-fox "$wire" || fail "a container's bytes in the clear at host$number"
  ! grep -qaF secretnet "$wire" || fail "the network's name in the clear at host$number"
  for peer in 1 2 3; do
    lacks "${mac[peer]}" || fail "the MAC address of c$peer in the clear at host$number"
    ! grep -qaF "${there[peer]}" "$wire" || fail "the address of c$peer as text at host$number"
    # Four bytes occur by chance in this much ciphertext, so search for source and destination
    # pairs.
    for to in 1 2 3; do
      lacks "${there[peer]}" "${there[to]}" || fail "a packet from c$peer to c$to in the clear at host$number"
    done
    lacks "${there[peer]}" 10.40.255.255 || fail "a broadcast of c$peer in the clear at host$number"
  done
done
rm -f "$WORK"/wire?.pcap
