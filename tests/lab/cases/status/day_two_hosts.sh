#!/usr/bin/env bash
# Faults of hosts, links, ports, disks and labels, and ordinary operations on hosts. The status of
# another host fails if and only if users are affected, and its first warning names the cause.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/day_two.sh"

# Drops the matching packets on host N, until `unblock N`.
block() { # N HOOK MATCH
  on "$1" nft "add table inet fault; add chain inet fault c { type filter hook $2 priority -10; }
    add rule inet fault c $3 drop"
}
unblock() { on "$1" nft delete table inet fault; } # N

shop_up

# ---- labels and Compose files -----------------------------------------------------------------------

warning 'a container on a bridge has a mistyped key' '^on host2: .*works.weave.alow .*did you mean works.weave.allow' \
  'run 2 stray bridge --label works.weave.alow=web' 'd 2 rm -f stray'

allow() { up 1 db "labels: {works.weave.allow: '$1'}"; } # RULES
call_db() { d 2 exec -d "$1" sh -c 'while :; do timeout 2 socat -u /dev/null TCP4:db:8080; sleep 1; done'; } # CONTAINER

outage 'a policy has the wrong port' '^on host1: .*denies shop/api access to shop/db .*only on ports' \
  'allow api:8008; call_db shop-api-1' 'allow api:8080; up 2 api'

outage 'a policy has a mistyped client' '^on host1: .*denies shop/api access to shop/db .*allows apii, which matches no' \
  'allow apii:8080; call_db shop-api-1' 'allow api:8080; up 2 api'

rename_api() {
  compose 2 rm -sf api
  up 2 backend "extends: {file: $WORK/compose.yaml, service: api}, networks: {default: {aliases: [api]}}"
  call_db shop-backend-1
}
probe='fetches 2 shop-backend-1 db' outage 'a renamed client outgrows its policy' \
  '^on host1: .*denies shop/backend access to shop/db .*allows api, which matches no' \
  rename_api 'allow backend:8080; wait_for 20 is_quiet 3; d 2 rm -f shop-backend-1; up 2 api; allow api:8080'

scan() {
  d 2 run --rm --network shop_default lab sh -c \
    'for _ in $(seq 25); do for to in db:8080 api:22; do timeout 1 socat -u /dev/null TCP4:$to; done; done 2>/dev/null; true'
  assert_exit 4 denies weave 1 trace shop/web shop/db:8080
}
watch=20 ordinary 'a security scan confirms the policy' scan

drift() {
  compose 2 down
  override='networks: {default: {driver_opts: {works.weave.network: shop_prod}}}' compose 2 up -d api
}
outage 'a Compose file has drifted to another segment' '^on host1, host2: network shop_default .*shop_prod on host2' \
  drift 'compose 2 down; up 2 api'

# ---- ports ------------------------------------------------------------------------------------------

# The port is free only while host 2 does not publish it.
take_port() { # CMD...
  launch 2 --unset publish-ports >/dev/null
  "$@"
  launch 2 --publish-ports 80 >/dev/null
}
outage 'a container has the published port' '^on host2: cannot publish port 80/tcp .*for container squatter' \
  'take_port run 2 squatter bridge -p 80:80' 'd 2 rm -f squatter'

outage 'a process has the published port' '^on host2: cannot publish port 80/tcp .*the process socat' \
  'take_port d 2 run -d --name squatter --network host lab socat TCP4-LISTEN:80,fork,reuseaddr /dev/null' 'd 2 rm -f squatter'

outage 'a playbook turns off forwarding' '^on host2: this host does not forward packets.*ip_forward' \
  'on 2 sysctl -qw net.ipv4.ip_forward=0' 'on 2 sysctl -qw net.ipv4.ip_forward=1'

outage 'a metadata shield is too wide' '^on host1: this host does not forward packets for 169.254.64.0/18' \
  'block 1 forward "ip daddr 169.254.0.0/16"' 'unblock 1'

outage 'one host has another mesh port' 'different ports.* 7000 .on host2' \
  'weave 2 stop; launch 2 --port 7000 $UNDERLAY.1:6783' 'weave 2 stop; launch 2 --unset port $(peer_list 3)'

# ---- links ------------------------------------------------------------------------------------------

warning 'two hosts lose their route' '^on host1: the preferred network does not reach host2 .*takes another path' \
  'on 1 ip route add blackhole $UNDERLAY.2/32' 'on 1 ip route del blackhole $UNDERLAY.2/32'

warning 'a firewall closes UDP' 'UDP is blocked.*host2.*allow UDP port 6783' \
  'block 2 input "iifname eth0 udp dport 6783"' 'unblock 2'

watch=45 outage 'a cable loses packets' 'packets are being lost between .*host2' \
  'block 2 prerouting "iifname eth0 numgen random mod 100 < 35"' 'unblock 2'

# ---- hosts and disks --------------------------------------------------------------------------------

freeze_dockerd() { on 2 sh -c 'kill -STOP $(cat /run/docker.pid)'; }
# nsenter stops along with its child, and passes this signal on.
thaw_dockerd() { kill -CONT "$(pgrep -f "^nsenter .* dockerd .*/weave-lab/$LAB/host2")"; }
probe='fetches 1 shop-web-1 api && is_published 1 2 3' watch=20 warning 'Docker hangs' '^on host2: Docker does not respond' \
  freeze_dockerd thaw_dockerd

# Moves the state of host 2 to a small filesystem, and fills that.
fill_disk() {
  weave 2 stop
  on 2 sh -ec 'cp -a /var/lib/weave /run/state; mount -t tmpfs -o size=4m,mode=700 tmpfs /var/lib/weave
    cp -a /run/state/. /var/lib/weave; rm -r /run/state'
  launch 2 >/dev/null
  wait_for 20 is_all_well
  assert_refused 'No space' on 2 dd if=/dev/zero of=/var/lib/weave/filler bs=1M count=5
}
free_disk() {
  on 2 rm /var/lib/weave/filler
  wait_for 20 is_quiet 3
  weave 2 stop
  on 2 sh -ec 'cp -a /var/lib/weave /run/state; umount /var/lib/weave; cp -a /run/state/. /var/lib/weave; rm -r /run/state'
  launch 2 >/dev/null
}
warning 'a disk is full' '^on host2: the disk .* is full' fill_disk free_disk

# A daemon reports its services a few seconds after it has started.
is_api_reported() { has_row 3 'shop/api 1/1 host2 -'; }

outage 'the plugin is left stopped' 'host2 .*was stopped there; services that are down: shop/api.*weave launch' \
  'wait_for 10 is_api_reported; weave 2 stop' 'launch 2'

outage 'Docker is left stopped' 'host2 .*was stopped there; services that are down: shop/api' \
  'wait_for 10 is_api_reported; lab dockerd 2 stop' 'lab dockerd 2 start'

outage 'a host dies' 'host2 has been unreachable.*services that are down: shop/api' \
  'wait_for 10 is_api_reported; lab poweroff 2' 'lab poweron 2'

power_cut() {
  for number in 1 2 3; do lab poweroff $number; done
  for number in 1 3; do lab poweron $number; done
}
outage 'a host does not return from a power cut' '^host host2 has been unreachable' power_cut 'lab poweron 2'

rotate_password() {
  weave 1 password --change --yes
  for number in 1 2 3; do WEAVE_PASSWORD=$(weave $number password) launch $number; done
}
ordinary 'the password is rotated' rotate_password

drain() {
  up 1 api
  compose 2 down
  launch 2 --unset publish-ports
  wait_for 20 has_row 3 'shop/api 1/1 host1 -'
}
patch_host() {
  drain
  lab dockerd 2 stop
  wait_for 40 warns_first 3 'no service is affected'
  lab dockerd 2 start
}
ordinary 'a host is drained and patched' patch_host 'launch 2 --publish-ports 80; up 2 api; compose 1 rm -sf api'

# Host 3 is down meanwhile, and must not miss host 2 afterwards.
retire() {
  drain
  lab dockerd 3 stop
  weave 2 reset --yes
  assert_omits host2 weave 1 password --change --yes
  lab reboot 3
  wait_for 20 has_connections 3 1
  observer=3 holds 40 check_exits_with 0
  for number in 1 3; do WEAVE_PASSWORD=$(weave $number password) launch $number; done
}
observer=1 ordinary 'a host is retired' 'launch 3 --unset publish-ports; retire'

day_two_down
