#!/usr/bin/env bash
# The plugin takes its view of the files from Docker, whatever the host's init sees.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

lab_up 3

# Host 1 has an init with other files, as in WSL, LXC and Docker in Docker. The lab enters the host
# through another process from now on.
init=$(<"$RUN/host1/pid")
entry_pid() { pgrep --ns "$init" --nslist pid -f '^sleep 86400'; }
lab dockerd 1 stop
on 1 setsid -f unshare -m sh -ec 'mount -t tmpfs tmpfs /run; mount --make-rshared /; exec sleep 86400' </dev/null >/dev/null
wait_for 5 entry_pid
entry_pid >"$RUN/host1/pid"
lab dockerd 1 start

# dockerd on host 2 is confined like a snap: /var/lib is read-only, and the host's is elsewhere.
cat >"$WORK/snap" <<'SCRIPT'
mkdir -p /run/snap/lib/snapd/hostfs/var/lib /run/snap/lib/docker
mount --bind /run/snap/lib /run/snap/lib
mount --bind /var/lib /run/snap/lib/snapd/hostfs/var/lib
mount --bind /var/lib/docker /run/snap/lib/docker
mount --rbind /run/snap/lib /var/lib
mount -o remount,bind,ro /var/lib
exec "$@"
SCRIPT
restart_dockerd_in_namespace 2 "$WORK/snap"

# dockerd on host 3 runs in a chroot, outside which /run is empty.
cat >"$WORK/chroot" <<'SCRIPT'
mount --rbind / /mnt
mount -t tmpfs tmpfs /run
exec chroot /mnt "$@"
SCRIPT
restart_dockerd_in_namespace 3 "$WORK/chroot"

for number in 1 2 3; do launch $number $(peer_list 3) --password=correct-horse-battery >/dev/null; done
mesh_ready 3
for number in 1 2 3; do
  run $number c$number weave --restart always
  on $number test -s /var/lib/weave/identity.json
done
nsenter -t "$init" -m test ! -e /run/weave
two=$(address 2 c2 weave)
for number in 1 3; do wait_for 10 reaches $number c$number "$two"; done

reaches_c2() { reaches 1 c1 "$(address 2 c2 weave)"; }

scenario 'the devices outlive the plugin'
restart_plugin 2
wait_for 15 reaches_c2

scenario 'the devices are recreated when dockerd gets a new mount namespace'
restart_dockerd_in_namespace 2 "$WORK/snap"
wait_for 30 reaches_c2

scenario 'the command sees that the devices are in use'
assert_exit 0 'they have endpoints' weave 2 uninstall
launch 2 >/dev/null
wait_for 30 reaches_c2

scenario 'the devices of containers that have ended without the plugin are not in use'
assert_exit 0 'they have endpoints' weave 3 uninstall
on 3 kill -9 "$(d 3 inspect -f '{{.State.Pid}}' c3)"
has_no_devices() { weave 3 uninstall && on 3 test ! -e /run/netns/weave; }
wait_for 90 has_no_devices
launch 3 >/dev/null

launch_down
for number in 1 2 3; do on $number test ! -e /run/netns/weave; done
