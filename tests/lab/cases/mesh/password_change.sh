#!/usr/bin/env bash
# `weave password --change`, and hosts whose settings have another password. Containers can reach each
# other whenever their hosts are members. The hosts trust their subnet, so traffic uses VXLAN, which
# needs no key.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

mesh_up 3 WEAVE_PASSWORD=new-password WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24
local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web --ip 10.40.$number.10; done
reach() { (all_reach_all 1:c1:10.40.1.10 2:c2:10.40.2.10 3:c3:10.40.3.10); }
reach
set_password() { set_on_plugin "$1" "WEAVE_PASSWORD=$2"; } # N PASSWORD
change_settings() { # N PASSWORD
  set_password "$@"
  mesh_ready 3
  wait_for 20 reach
}

echo 'a host with another password is refused, and its traffic stops'
set_password 3 old-password
wait_for 15 has_connections 3 0
wait_for 15 has_connections 1 1
wait_for 10 reaches_not 3 c3 10.40.1.10
assert_isolated 3 c3 1 c1 10.40.1.10
wait_for 10 status_shows 1 'its password differs from this one'
assert_exit 1 'is shut out, because its password differs' weave 1 status --check
change_settings 3 new-password
wait_for 10 status_omits 1 'its password differs'

echo 'with one command, and without a restart'
daemons=$(daemon_pid 1)/$(daemon_pid 2)/$(daemon_pid 3)
change() { weave 2 password --change --stdin --json "$@" <<<newer-password; }
assert_exit 2 'pass --yes' change
assert_exit 2 'fewer than 8 characters' weave 2 password --change --stdin --yes <<<short
assert_exit 0 'replaced the password' change --yes
assert_eq "$(change --yes | jq .changed)" false 'whether repeating the command changes anything'
reach
assert_eq "$(daemon_pid 1)/$(daemon_pid 2)/$(daemon_pid 3)" "$daemons" "the daemons' processes"
change_settings 3 newer-password
change_settings 1 newer-password
change_settings 1 new-password
assert_no_warnings 2

echo 'a host that avoids every handshake loses its traffic too'
wait_for_preferred_transports
on 3 nft 'add table inet quiet
  add chain inet quiet out { type filter hook output priority 0; }
  add rule inet quiet out tcp sport 6783 drop; add rule inet quiet out tcp dport 6783 drop'
wait_for 30 has_connections 1 1
reaches 3 c3 10.40.1.10
for number in 1 2; do set_password $number newest-password; done
wait_for 20 reaches 1 c1 10.40.2.10
for number in 1 2; do
  wait_for 10 reaches_not 3 c3 10.40.$number.10
  assert_isolated 3 c3 $number c$number 10.40.$number.10
done
assert_contains "$(weave 1 status peers)" 'shut out'
