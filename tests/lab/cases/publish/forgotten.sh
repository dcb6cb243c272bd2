#!/usr/bin/env bash
# Ports follow the kernel's state where Docker reports none: Engine 29 forgets a driver's endpoints
# when it loads the driver again, and no Engine tells its data root while it restarts containers.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

mesh_up 1
network 1 app --subnet 10.5.0.0/16
network 1 edge --subnet 10.6.0.0/16
d 1 network create aside >/dev/null
start() { d 1 run -d --name "$1" --network edge --restart always --label "$PUBLISH=$2:80" lab answer 0 >/dev/null; }
is_open() { assert_response "10.* $UNDERLAY.254" router "tcp $UNDERLAY.1 $1 wait=2"; } # PORT
start proxy 80
start web 81
d 1 network connect aside web
wait_for 10 has_warning 1 label-ineffective 'another network has its default route'

scenario 'the plugin has been enabled again'
restart_plugin 1
is_open 80
d 1 network disconnect aside web
is_open 81
d 1 network connect app proxy
is_open 80
d 1 network disconnect app proxy
is_open 80

scenario 'dockerd is killed in a disconnect, after it has revoked the default route'
lab dockerd 1 restart --live-restore
is_open 80
ids=$(d 1 inspect -f '{{with .NetworkSettings.Networks.edge}}{"NetworkID": "{{.NetworkID}}", "EndpointID": "{{.EndpointID}}"}{{end}}' proxy)
on 1 sh -c 'curl -fsS --unix-socket /run/docker/plugins/*/weave.sock -d "$0" http://plugin/NetworkDriver.RevokeExternalConnectivity' "$ids"
wait_for 10 has_warning 1 label-ineffective 'proxy: another network has its default route'
lab dockerd 1 kill9
lab dockerd 1 start
is_open 80
lab dockerd 1 restart --live-restore=false

scenario "Docker's data root has moved"
lab dockerd 1 stop
on 1 sh -ec '! mountpoint -q /var/lib/docker || umount -l /var/lib/docker; mv /var/lib/docker /var/lib/moved'
lab dockerd 1 start --data-root /var/lib/moved
for port in 80 81; do is_open $port; done

clean_host 1
wait_for 15 has_no_gateway 1
