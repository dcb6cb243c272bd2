#!/usr/bin/env bash
# The firewall commands that the documentation gives work when they are pasted into the real
# firewalld (host 1) and ufw (host 2).
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/launch.sh"
. "$LIB/firewalls.sh"
template=image
trust_underlay

programs=([1]=firewall-cmd [2]=ufw)
paste_section() { # N PAGE HEADING
  local commands
  commands=$(documented "$2" "$3" "${programs[$1]}")
  # The subnet has the lab's hosts, but not its switch.
  administer "$1" "${commands//192.0.2.0\/24/$UNDERLAY.0/25}"
}
outside() { ip netns exec "weave-lab-$LAB" "$@"; }
connects() { outside socat -u /dev/null "TCP:$1,connect-timeout=2"; } # ADDRESS:PORT
assert_blocked() { assert_refused 'connect' connects "$1"; } # ADDRESS:PORT

lab_up 2
for number in 1 2; do
  launch $number $(peer_list 2) >/dev/null
done
for number in 1 2; do
  wait_for 15 has_weave_network $number
  dns_run $number "web$number" weave
  d $number exec -d "web$number" socat TCP-LISTEN:80,fork,reuseaddr PIPE
  weave $number expose net:default >/dev/null
  weave $number stop
done

# Docker has started without firewalld, and so does not add its bridges to a zone.
start_firewalld 1
start_ufw 2

scenario "the mesh's ports are open to the hosts only"
for number in 1 2; do
  paste_section $number reference/settings.md Ports
  launch $number >/dev/null
done
mesh_ready 2
wait_for_preferred_transports
for number in 1 2; do
  assert_blocked "$UNDERLAY.$number:6783"
done

scenario "weaveDNS"
paste_section 2 guides/names.md 'Allow DNS through the host firewall'
wait_for 5 prints "NOERROR $(address 1 web1 weave)" dns_query_in 2 web2 web1.weave.local

scenario "forwarding to an exposed network"
for number in 1 2; do
  web=$(address $number "web$number" weave)
  outside ip route add "$web" via "$UNDERLAY.$number"
  assert_blocked "$web:80"
  paste_section $number guides/attach.md 'Forward traffic from other machines'
  # Reloading a firewall can reset the policy that Docker sets at every boot.
  on $number iptables -P FORWARD DROP
  wait_for 5 connects "$web:80"
done
launch_down
