#!/usr/bin/env bash
# Stopped containers can start after the networks that the daemon creates were pruned. The status
# names those that have lost another network or an interface, until they get it back.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/proxy.sh"

launch_up 1
network 1 own --subnet 10.7.0.0/16
# Recent versions of the docker command refuse --mac-address with Engine 20.10.
on 1 curl -sf --unix-socket /run/weave/weave.sock -H 'Content-Type: application/json' \
  -d '{"Image": "lab", "Env": ["WEAVE_CIDR=10.32.0.77/12"], "MacAddress": "02:aa:bb:cc:dd:ee"}' \
  'http://docker/v1.41/containers/create?name=fixed' >/dev/null
p 1 start fixed >/dev/null
p 1 run -d --name cidr -e WEAVE_CIDR="net:10.2.1.0/24 net:default" lab >/dev/null
run 1 user own --network-alias sql
d 1 stop -t 0 fixed cidr user >/dev/null
d 1 network prune -f >/dev/null
wait_for 10 p 1 start fixed cidr >/dev/null
assert_eq "$(address 1 fixed weave)" 10.32.0.77 "fixed address"
assert_contains "$(d 1 exec fixed ip link)" 02:aa:bb:cc:dd:ee
assert_contains "$(address 1 cidr weave-10.2.1.0-24)" 10.2.1.
reaches 1 cidr 10.32.0.77

scenario "a user's own network is not recreated"
wait_for 20 has_warning 1 network-removed "user cannot start because its network was removed; recreate own with the driver $PLUGIN"
network 1 own --subnet 10.7.0.0/16
wait_for 20 has_warning 1 network-removed 'run `docker network connect own user`'
d 1 network connect --alias sql own user
wait_for 20 has_no_warning 1 network-removed "network was removed"
d 1 start user >/dev/null
assert_eq "$(lookup 1 user sql)" "$(address 1 user own)" "address of the alias"

scenario "the network is pruned while a container waits for its restart policy"
p 1 run -d --name crashing --restart always -e WEAVE_CIDR=net:10.2.2.0/24 lab false >/dev/null
is_pruned() { d 1 network prune -f | matches weave-10.2.2.0-24; }
wait_for 20 is_pruned
wait_for 30 has_warning 1 service-failing 'run `docker start crashing`'
wait_for 20 d 1 start crashing >/dev/null
wait_for 20 has_no_warning 1 service-failing 'docker start'
d 1 rm -f crashing >/dev/null

scenario "the networks are pruned while Docker still lists an exiting container as running"
rm -rf "$WORK/volume"
mkdir "$WORK/volume"
on 1 python3 "$CLIENTS/slow_volume.py" "$WORK/volume" &
wait_for 20 on 1 test -S /run/docker/plugins/slow.sock
network 1 brief --subnet 10.8.0.0/16
# The daemon warns only of networks that it has seen.
remembers() { on 1 grep -q "$(d 1 network inspect -f '{{.Id}}' "$1")" /var/lib/weave/network-drivers.json; }
wait_for 20 remembers brief
p 1 run -d --name exiting -e WEAVE_CIDR=net:10.2.2.0/24 \
  --mount source=slow,target=/data,volume-driver=slow,volume-nocopy lab >/dev/null
d 1 network connect brief exiting
on 1 kill -KILL "$(container_pid 1 exiting)"
wait_for 20 d 1 network rm brief
wait_for 20 is_pruned
# The daemon needs time to see this state.
pause 2
touch "$WORK/volume/release"
wait_for 20 d 1 network inspect weave-10.2.2.0-24
wait_for 20 has_warning 1 network-removed "exiting cannot start because its network was removed; recreate brief"
d 1 rm exiting >/dev/null
d 1 volume rm slow >/dev/null
on 1 pkill -f slow_volume.py
on 1 rm /run/docker/plugins/slow.sock

scenario "a network is removed before the daemon has listed it"
wait_for 20 has_no_warning 1 network-removed "network was removed"
signal_plugin 1 STOP
# Only another driver can create a network meanwhile.
d 1 network create weave-10.2.3.0-24 >/dev/null
d 1 create --name unseen --net weave-10.2.3.0-24 lab >/dev/null
d 1 network rm weave-10.2.3.0-24 >/dev/null
signal_plugin 1 CONT
wait_for 20 d 1 network inspect weave-10.2.3.0-24
d 1 rm unseen >/dev/null

scenario "a container that refers to its networks by name is reported, but never started"
network 1 first --subnet 10.8.1.0/24
network 1 second --subnet 10.8.2.0/24
wait_for 20 remembers second
d 1 run --name job --restart on-failure --net first lab echo ran >/dev/null
d 1 network connect second job
d 1 network rm second >/dev/null
wait_for 20 has_warning 1 network-removed "job cannot start because its network was removed; recreate second with the driver $PLUGIN"
wait_for 20 d 1 network rm first
assert_refused "not found" d 1 start job
network 1 first --subnet 10.8.1.0/24
network 1 second --subnet 10.8.2.0/24
wait_for 20 has_warning 1 network-removed 'docker network connect first job'
d 1 network connect first job
wait_for 20 has_no_warning 1 network-removed 'network was removed'
wait_for 20 has_warning 1 service-failing 'run `docker start job`'
assert_eq "$(d 1 logs job)" ran 'output of the job'
d 1 rm -f job >/dev/null
wait_for 20 has_no_warning 1 service-failing 'docker start'
d 1 network rm first second >/dev/null

scenario "interfaces are deleted"
plain 1 isolated
run 1 unplugged own
d 1 network disconnect own unplugged
on 1 nsenter -t "$(container_pid 1 user)" -n ip link delete "$(interface 1 user "$(address 1 user own)")"
wait_for 20 has_warning 1 container-cut-off '`docker restart user`'
remedy='`docker restart cidr fixed user`'
assert_contains "$(weave 1 reset --yes 2>&1)" "$remedy"
assert_refused "$remedy" weave 1 status
launch 1 >/dev/null
for name in cidr fixed user; do wait_for 20 has_warning 1 container-cut-off "\`docker restart $name\`"; done
d 1 restart -t 0 cidr fixed user >/dev/null
wait_for 20 has_no_warning 1 container-cut-off "cut off"
reaches 1 cidr 10.32.0.77

d 1 rm -f user unplugged >/dev/null
d 1 network rm own >/dev/null
launch_down
