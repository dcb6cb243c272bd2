#!/usr/bin/env bash
# The weaveDNS server is no way out of an internal network: it neither answers nor forwards what
# arrives on such a bridge, over UDP or TCP, IPv4 or IPv6, and from whatever source address. A
# container that floods the server does not lock others out.
. "$(dirname "$0")/../../lib/names.sh"

dns_up 1
serve_external_names
weave 1 dns-add 203.0.113.1 -h printer

bridge() { # NAME NUMBER [ARGS...]: a network with a container of the same name
  d 1 network create --ipv6 --subnet "10.$2.0.0/24" --subnet "fd$2::/64" "${@:3}" "$1" >/dev/null
  run 1 "$1" "$1" --ip "10.$2.0.2" --ip6 "fd$2::2"
  in_container 1 "$1" ip route replace default via "10.$2.0.1"
  in_container 1 "$1" ip -6 route replace default via "fd$2::1"
}
bridge open 41
bridge sealed 42 --internal
bridge named 43 --internal -o com.docker.network.bridge.name=named0

ask() { in_container 1 "$1" env TIMEOUT=0.5 python3 -S "$CLIENTS/dns.py" ask "$2" "$3" A "$4"; } # CONTAINER SERVER NAME TRANSPORT
only_open_is_served() { # CONTAINER SERVER
  local over name
  for over in udp tcp; do
    for name in printer.weave.local "$1.logged.example"; do
      assert_unanswered ask "$1" "$2" "$name" $over
    done
    wait_for 10 prints "NOERROR $EXTERNAL" ask open "$2" open.logged.example $over
  done
  assert_eq "$(grep -o '^[a-z]*\.logged' "$WORK/dns-upstream" | sort -u)" open.logged 'forwarded names'
}

scenario "the default address"
for container in sealed named; do only_open_is_served $container 172.17.0.1; done

scenario "the source address of a container on another bridge"
on 1 sh -c 'for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$file; done'
in_container 1 sealed sh -ec 'ip address add 10.41.0.2/32 dev lo; ip route replace default via 10.42.0.1 src 10.41.0.2'
only_open_is_served sealed 172.17.0.1

scenario "a Weave network that is internal and exposed"
network 1 private --internal --subnet 10.44.0.0/24 --ipv6 --subnet fd44::/64
# Without the label, its queries would not even reach the host.
run 1 inner private --label works.weave.addresses=172.17.0.1
read -r exposed _ < <(weave 1 expose private)
wait_for 10 reaches 1 inner "$exposed"
in_container 1 inner ip route add 172.17.0.1 via "$exposed"
only_open_is_served inner 172.17.0.1
for interface in vethweave vethweave-2; do prints 1 on 1 sysctl -n "net.ipv4.conf.$interface.arp_ignore"; done
weave 1 hide private >/dev/null

scenario "a neighbour of the host with the address of a container"
ip netns exec "weave-lab-$LAB" sh -ec "ip address add 10.41.0.2/32 dev lo; ip route add 172.17.0.1 via $UNDERLAY.1 src 10.41.0.2"
assert_unanswered ip netns exec "weave-lab-$LAB" env TIMEOUT=0.5 python3 -S "$CLIENTS/dns.py" ask 172.17.0.1 forged.logged.example A udp
only_open_is_served sealed 172.17.0.1

scenario "another container floods the server and holds connections"
run 1 noisy bridge
in_container 1 noisy python3 -S "$CLIENTS/dns.py" flood 172.17.0.1 "$WORK/flooding" &
flooder=$!
wait_for 5 test -e "$WORK/flooding"
for over in udp tcp; do wait_for 3 prints 'NOERROR 203.0.113.1' ask open 172.17.0.1 printer.weave.local $over; done
held=$(on 1 ss -Htn state established "sport = :53 and dst $(address 1 noisy bridge)" | wc -l)
((held <= 32)) || fail "one container holds $held connections"
rm "$WORK/flooding"
wait $flooder

scenario "IPv6"
lab plugin 1 disable -f
lab plugin 1 set 'WEAVE_DNS_LISTEN_ADDRESS=[fd41::1]:53'
lab plugin 1 enable
wait_for 10 prints "NOERROR $EXTERNAL" ask open fd41::1 example.org udp
only_open_is_served sealed fd41::1
