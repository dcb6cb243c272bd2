#!/usr/bin/env bash
# A launch refuses state that it cannot open, and the status says what a damaged file has cost.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

state=/var/lib/weave
journal=$state/ipam/ipam.journal
starts_container() { d 1 run --rm --network weave lab true; }

launch_up 1 --password=correct-horse-battery
weave 1 dns-add 203.0.113.1 -h printer
reserved=$(weave 1 ipam allocate kept)
other_build "$WORK/next"

# Asserts that an upgrade changes nothing while a file has this content, and then restores the file.
assert_upgrade_refused() { # FILE CONTENT WORDS
  local daemon
  daemon=$(daemon_pid 1)
  on 1 sh -c 'mv "$0" /var/lib/intact && echo "$1" >"$0"' "$1" "$2"
  PROGRAM=$WORK/next assert_exit 1 "$3" launch 1
  assert_eq "$(daemon_pid 1) $(on 1 cat "$1")" "$daemon $2" 'the daemon and the file'
  on 1 mv /var/lib/intact "$1"
}

scenario 'a launch changes nothing if it cannot open the state'
assert_upgrade_refused $state/dns-names.json '{"version": 2}' 'has format 2'
assert_upgrade_refused $state/identity.json '{' 'without its identity'
assert_upgrade_refused $journal garbage 'ipam.journal is corrupt'
on 1 sh -c 'mount --bind $0 $0 && mount -o remount,ro,bind $0' $state/ipam
PROGRAM=$WORK/next assert_exit 1 'nothing was changed: IPAM storage error' launch 1
on 1 umount $state/ipam

scenario 'lost names are reported until their file is deleted'
weave 1 stop
on 1 truncate -s 40 $state/dns-names.json
assert_exit 0 'without the names of `weave dns-add`' launch 1
weave 1 dns-add 203.0.113.2 -h scanner
assert_eq "$(on 1 stat -c %s $state/dns-names.json.damaged)" 40
restart_plugin 1
wait_for 15 has_warning 1 state-unreadable dns-names.json.damaged
on 1 rm $state/dns-names.json.damaged
wait_for 5 has_no_warning 1 state-unreadable

scenario 'a journal that has lost its end is reported'
weave 1 stop
on 1 truncate -s -1 $journal
assert_exit 0 ipam.journal.damaged launch 1
on 1 rm $journal.damaged

scenario 'a launch restarts a daemon that has no allocator'
weave 1 stop
on 1 truncate -s 0 $journal
d 1 plugin enable "$PLUGIN" >/dev/null
wait_for 15 has_warning 1 state-unreadable 'ipam.journal is corrupt'
assert_exit 1 'move that directory away' launch 1
on 1 rm -r $state/ipam
launch 1 >/dev/null
wait_for 20 starts_container
weave 1 ipam claim kept "$reserved"

scenario 'lost settings are an outage'
weave 1 stop
on 1 truncate -s 10 $state/launch.json
d 1 plugin enable "$PLUGIN" >/dev/null
wait_for 15 has_warning 1 state-unreadable launch.json
assert_exit 1 launch.json weave 1 status --check
on 1 rm $state/launch.json
rm "$WORK/next"
launch_down
