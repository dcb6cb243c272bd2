#!/usr/bin/env bash
# An upgrade on a full disk stops at once. Even if it is forced, the running version is left alone.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

DISK=/run/disk
next=$WORK/next
other_build "$next"

leave_free() { # BYTES
  on 1 rm -f $DISK/fill
  on 1 fallocate -l $(($(on 1 df -B1 --output=avail $DISK | tail -n 1) - $1)) $DISK/fill
}

lab up 2
lab dockerd 1 stop
on 1 sh -ec 'mkdir "$0"; mount -t tmpfs -o size=1g tmpfs "$0"
  for part in docker weave; do mkdir -p "$0/$part" "/var/lib/$part"; mount --bind "$0/$part" "/var/lib/$part"; done' $DISK
lab dockerd 1 start
lab image
for number in 1 2; do launch $number $(peer_list 2) >/dev/null; done
launch 1 >/dev/null
for number in 1 2; do run $number c$number weave; done
there=$(address 2 c2 weave)
wait_for 20 reaches 1 c1 "$there"

for free in 0 1000000; do
  scenario "$free bytes are free"
  leave_free $free
  PROGRAM=$next assert_stops 1 disk-full:/var/lib/weave

  before=$(launch_state 1)
  PROGRAM=$next assert_exit 1 'No space left' launch 1 --force
  assert_eq "$(launch_state 1)" "$before" 'the plugin after a failed upgrade'
  reaches 1 c1 "$there"

  # A launch that changes nothing needs no space.
  launch 1 >/dev/null
done

scenario 'the space that the error names is enough'
leave_free 0
PROGRAM=$next launch 1 2>"$WORK/error" && fail 'the launch succeeded'
needed=$(sed -n 's/.* needs \([0-9]*\) KiB.*/\1/p' "$WORK/error")
leave_free $(((needed + 64) * 1024))
PROGRAM=$next launch 1 >/dev/null
runs_program 1 "$next" || fail 'the upgrade has not happened'
assert_reachable_again 1 c1 "$there"

on 1 rm $DISK/fill
# A reset cannot remove a mount point.
on 1 umount --lazy /var/lib/weave
rm "$next"
launch_down
