#!/usr/bin/env bash
# `weave remove` shuts out a running host while another member is offline. The hosts trust their
# subnet, so that the removed host's traffic uses VXLAN, which needs no key.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/addresses.sh"

has_no_name() { [[ $(weave "$1" dns-lookup --json "$2") == '[]' ]]; } # N NAME
has_name() { weave "$1" dns-lookup "$2" | matches .; } # N NAME
vxlan_senders() { on "$1" nft list set ip weave-vxlan peers; } # N
is_shut_out_by() { # N: host 3
  local senders
  wait_for 10 reaches_not 3 c3 "$(address "$1" "c$1" weave)"
  assert_isolated 3 c3 "$1" "c$1" "$(address "$1" "c$1" weave)"
  senders=$(vxlan_senders "$1")
  [[ $senders != *"$UNDERLAY.3"* ]] || fail "host$1 accepts VXLAN from the removed host"
  has_no_name "$1" c3 || fail "host$1 resolves a name of the removed host"
}
answer() { on 1 script -qec "$WEAVE remove host3 --password-file /run/new" /dev/null <<<"$1"; } # TEXT: on a terminal

launch_up 4 --password=first-password --trusted-subnets $UNDERLAY.0/24
for number in 1 2 3 4; do run $number c$number weave; done
wait_for_preferred_transports
wait_for 10 has_name 1 c3
reaches 3 c3 "$(address 1 c1 weave)"
vxlan_senders 1 | matches -F $UNDERLAY.3
on 1 sh -c 'echo second-password >/run/new'
on 2 tar -C /var/lib --exclude=ipam -cf /var/lib/backup.tar weave

echo 'mistakes change nothing'
assert_exit 2 'no such host' weave 1 remove host9
assert_exit 2 'it is this host' weave 1 remove host1
assert_exit 1 'nothing was changed' answer n
assert_exit 2 'pass --yes' weave 1 remove host3 </dev/null
assert_exit 2 'is the current one' weave 1 remove host3 --yes --stdin <<<first-password
assert_exit 2 'cannot read the new password' weave 1 remove host3 --yes --password-file /missing
has_connections 3 3

echo 'removal while host 4 is offline'
daemons=$(daemon_pid 1)/$(daemon_pid 2)
weave 4 stop
output=$(answer y)
assert_contains "$output" 'removed host3'
assert_contains "$output" 'admit removed hosts until then: host4'
assert_contains "$output" 'wherever hosts are provisioned'
for number in 1 2; do
  is_shut_out_by $number
  wait_for 10 status_shows $number 'may still admit removed hosts: host4'
done
reaches 1 c1 "$(address 2 c2 weave)"
assert_eq "$(daemon_pid 1)/$(daemon_pid 2)" "$daemons" "the daemons' processes"
wait_for 15 status_shows 3 'this host was removed from the mesh'
wait_for 15 prints 1 value 3 '{{len .warnings}}'
assert_exit 1 'this host was removed' launch 3 --wait=1s
assert_exit 2 'already been removed' weave 2 remove host3
assert_exit 0 'already been removed' weave 2 remove "$(value 3 '{{.mesh.id}}')"
assert_eq "$(weave 1 remove host3 --yes --json | jq .changed)" false 'whether a rerun changes anything'
assert_eq "$(weave 1 remove host3 --yes --json | jq -c .pending_hosts)" '["host4"]' 'the hosts that do not know yet'
assert_exit 1 'used this password before' weave 1 password --change --yes --stdin <<<first-password
assert_report_matches_schema 1

echo 'the offline member rejoins with the old password, and the addresses are reclaimed'
launch 4 >/dev/null
wait_for 30 status_omits 1 'have not yet learned'
is_shut_out_by 4
wait_for 20 reaches 4 c4 "$(address 1 c1 weave)"
wait_for 60 nothing_lost 1

echo 'neither the old password nor an old backup undoes the removal'
remove_plugin 1
launch 1 --password=first-password >/dev/null
weave 2 stop
on 2 sh -ec 'rm /var/lib/weave/trust.json; tar -C /var/lib -xf /var/lib/backup.tar'
launch 2 >/dev/null
for number in 1 2 4; do wait_for 30 has_connections $number 2; done
for number in 1 2; do is_shut_out_by $number; done

echo 'a new identity needs the new password'
d 3 rm -f c3 >/dev/null
weave 3 reset --yes --force
assert_exit 1 "has replaced this host's password" launch 3 --password=first-password --wait=4m $UNDERLAY.1
assert_exit 3 'not running' weave 3 status
WEAVE_PASSWORD=$(weave 4 password) launch 3 $UNDERLAY.1 >/dev/null
mesh_ready 4
wait_for 15 has_weave_network 3
run 3 c3 weave
wait_for 20 reaches 3 c3 "$(address 2 c2 weave)"

echo 'repeating the removal does not hit the replacement'
assert_exit 2 'the host that has its name now' weave 1 remove host3 --yes
assert_exit 0 'nothing changed' weave 1 remove host3 --yes --password-file /run/new
assert_exit 2 'may be the replacement' weave 1 remove --yes --all-except host2 host4
mesh_ready 4

echo 'a host cannot hide behind the removal of its predecessor'
launch 3 --nickname other >/dev/null
lists() { report "$1" | jq -e --arg name "$2" 'any(.mesh.peers[]; .nickname == $name)'; } # N NAME
wait_for 10 lists 1 other
assert_exit 2 'hosts can change their names' weave 1 remove host3 --yes

echo 'weave reset ends in the same state as weave remove'
d 4 rm -f c4 >/dev/null
weave 4 reset --yes
lists_no_host4() { report "$1" | jq -e 'all(.mesh.peers[]; .nickname != "host4")'; } # N
for number in 1 2 3; do
  wait_for 10 lists_no_host4 $number
  wait_for 10 nothing_lost $number
done

echo 'a host that is rebuilt with the old password does not join a removed host'
weave 1 remove host2 --yes
wait_for 15 status_shows 2 'this host was removed from the mesh'
assert_exit 1 "has replaced this host's password" launch 4 --password=second-password --wait=4m $UNDERLAY.2
has_connections 2 0

launch_down
