#!/usr/bin/env bash
# The host's tables can be saved and reloaded with Debian 13's nft. The daemon then replaces the old
# copies, also if it was stopped at the time, and ignores changes to other tables.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/firewalls.sh"
trust_underlay

nft13() { on 1 chroot "$FIREWALLS" nft "$@"; }
reload() { on 1 sh -c 'chroot "$0" nft -f /run/saved.nft' "$FIREWALLS"; }
has_peer() { on 1 nft list set ip weave-vxlan peers | matches -F "$1"; }
lacks_table() { omits "$1" on 1 nft list tables; }
is_current() { has_peer $UNDERLAY.2 && omits 192.0.2.9 on 1 nft list set ip weave-vxlan peers && lacks_table weave-expose; }
restorations() { weave 1 logs | awk '/restored an nftables table/ {count++} END {if (NR) print count + 0}'; }
is_logged() { weave 1 logs | grep 'restored an nftables table' | matches -F "$1"; }

launch_up 2
install_firewalls 1
wait_for 10 has_peer $UNDERLAY.2

# Docker changes its own tables for a published port.
d 1 run -d --name published -p 8080:80 lab >/dev/null
weave 1 expose >/dev/null
assert_eq "$(restorations)" 0 'restorations without a cause'

# The saved ruleset has a peer and a table that the daemon no longer wants.
{
  echo 'flush ruleset'
  nft13 list tables | grep weave- | while read -r table; do nft13 list "$table" </dev/null; done
} | sed "s/$UNDERLAY.2/192.0.2.9/" | on 1 tee /run/firewalls/run/saved.nft >/dev/null
weave 1 hide >/dev/null
# Otherwise this update could overwrite the reloaded table before the daemon has seen it.
wait_for 5 omits vethweave on 1 nft list table inet weave-ports

reload
wait_for 5 is_current
for table in weave-ports weave-vxlan weave-expose; do wait_for 5 is_logged $table; done

on 1 nft add element ip weave-vxlan peers '{ 192.0.2.9 }'
wait_for 5 is_current
wait_for 5 is_logged 'set peers was changed'

# A table that another program owns cannot be restored until that program exits (Linux 5.12).
on 1 sh -c '{ echo "delete table ip weave-vxlan; add table ip weave-vxlan { flags owner; }"
  until [ -e /run/release ]; do sleep 0.2; done; } | nft -i' >/dev/null &
wait_for 5 has_warning 1 firewall-failed 'failed to restore firewall rules'
on 1 touch /run/release
wait_for 5 is_current
wait_for 5 has_no_warning 1 firewall-failed 'failed to restore'

weave 1 stop
reload
launch 1 >/dev/null
wait_for 10 is_current
launch_down
