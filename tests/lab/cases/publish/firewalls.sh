#!/usr/bin/env bash
# Published ports and the way out work under the real firewalld (host 1) and ufw (host 2), which
# have opened only the mesh's ports, and after both have been reloaded.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
. "$LIB/firewalls.sh"

lab_up 2
outside_up
start_firewalld 1
start_ufw 2
programs=([1]=firewall-cmd [2]=ufw)
for number in 1 2; do
  commands=$(documented reference/settings.md Ports "${programs[number]}")
  administer $number "${commands//192.0.2.0\/24/$UNDERLAY.0/25}"
  # As at boot, Docker starts after the firewall.
  lab dockerd $number restart
  on $number iptables -P FORWARD DROP
  launch $number $(peer_list 2) --publish-ports 81-82,81-82/udp >/dev/null
done
mesh_ready 2

serve outside 7000 outside
for number in 1 2; do
  network $number web --subnet 10.40.0.0/16 --ip-range 10.40.$number.0/24 --ipv6 --subnet fd40::/64 --ip-range fd40::$number:0/112
  backend $number "web$number" web --label "$PUBLISH=8$number:80, 8$number:80/udp"
done

has_ip6tables 2 || administer 2 "$(documented guides/publish.md "The host's firewall" ufw)"

check() {
  local own entry
  for own in 1 2; do
    for entry in 1 2; do
      assert_response "web$own $CLIENT" outside "tcp $UNDERLAY.$entry 8$own down=100000 wait=5"
      assert_response "web$own $CLIENT6" outside "udp fd77::$entry 8$own up=3000 down=3000"
      assert_response "web$own *" on $entry "tcp $UNDERLAY.$entry 8$own wait=5"
    done
    assert_response "web$own *" on $own "tcp 127.0.0.1 8$own wait=5"
    assert_response "outside $UNDERLAY.$own" inside $own "web$own" "tcp $CLIENT 7000 wait=5"
  done
}
check
administer 1 'firewall-cmd --reload'
administer 2 'ufw reload'
check
for number in 1 2; do wait_for 10 has_no_warning $number forwarding-blocked 'does not forward'; done

for number in 1 2; do clean_host $number; done
launch_down
