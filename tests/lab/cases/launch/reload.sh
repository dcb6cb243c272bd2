#!/usr/bin/env bash
# `weave launch` changes everyday settings in the running daemon. They persist, and a later
# `docker plugin set` overrides them. A dry run predicts each change.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
template=image

daemons() { echo "$(daemon_pid 1) $(daemon_pid 2)"; }
both_use() { uses_transport 1 2 "$1" && uses_transport 2 1 "$1"; } # TRANSPORT
ttl() { value 1 '{{.dns.ttl_seconds}}'; }

lab_up 2
on 1 rmdir /var/lib/weave
assert_exit 0 'would have installed' launch 1 --dry-run --password=first-password
on 1 test ! -e /var/lib/weave
launch 1 --password=first-password $UNDERLAY.8 $UNDERLAY.9 >/dev/null
launch 2 --password=first-password $UNDERLAY.9 >/dev/null
before=$(daemons)

scenario 'peers, which also decide on the quorum'
launch_as_previewed 1 false $UNDERLAY.2
mesh_ready 2
assert_eq "$(value 1 '{{range .mesh.targets}}{{.target}}{{end}}')" $UNDERLAY.2 targets
launch 2 $UNDERLAY.1 >/dev/null
run 1 c1 weave
backend 2 c2 weave --label $PUBLISH=80
one=$(address 1 c1 weave) two=$(address 2 c2 weave)
wait_for 10 reaches 1 c1 "$two"

scenario 'the log level and the TTL'
assert_omits DEBUG weave 1 logs
launch_as_previewed 1 false --log-level info,transport=debug --dns-ttl 7
assert_eq "$(ttl)" 7 TTL

scenario 'trusted subnets'
for number in 1 2; do launch $number --trusted-subnets $UNDERLAY.0/24 >/dev/null; done
log_contains 1 'the encryption settings have changed'
wait_for 20 both_use vxlan
reaches 1 c1 "$two"
launch 1 --trusted-subnets 192.0.2.0/24 >/dev/null
wait_for 10 both_use tunnel
reaches 1 c1 "$two"
accepts_no_vxlan() { omits elements on "$1" nft list set ip weave-vxlan peers; } # N
for number in 1 2; do wait_for 10 accepts_no_vxlan $number; done

scenario 'published ports'
launch 1 --publish-ports 80 >/dev/null
assert_response 'c2 *' on 1 "tcp $UNDERLAY.1 80"
launch 1 --publish-addresses none >/dev/null
assert_response '*refused' on 1 "tcp $UNDERLAY.1 80"
launch 1 --publish-addresses $UNDERLAY.0/24 >/dev/null
assert_response 'c2 *' on 1 "tcp $UNDERLAY.1 80"
assert_exit 0 'closed these ports for containers on other hosts: 80' launch 1 --publish-ports 81
launch 1 --publish-ports 80 >/dev/null
assert_eq "$(daemons)" "$before" "the daemons' processes"
assert_eq "$(weave 1 logs | grep -c 'Docker API proxy listening')" 1 'starts of the proxy'

scenario 'a password that would shut the host out is refused'
assert_stops 1 host-cut-off:password --password=second-password
assert_exit 1 'weave password --change' launch 1 --password=second-password
has_password 1 first-password
mesh_ready 2
wait_for 15 reaches 2 c2 "$one"

scenario 'the settings outlive the daemon'
settings=$(weave 1 status settings)
restart_plugin 1
mesh_ready 2
assert_eq "$(weave 1 status settings)" "$settings" settings

scenario 'docker plugin set wins, even with the empty value that the plugin was first launched with'
lab plugin 1 disable -f
lab plugin 1 set WEAVE_TRUSTED_SUBNETS= WEAVE_DNS_TTL=3
lab plugin 1 enable
mesh_ready 2
daemon=$(daemon_pid 1)
launch 1 --log-level info >/dev/null
assert_eq "$(setting 1 WEAVE_TRUSTED_SUBNETS) $(ttl) $(setting 1 WEAVE_PUBLISH_PORTS)" 'none 3 80' settings
assert_eq "$(daemon_pid 1)" "$daemon" 'pid of the daemon'

scenario 'launch names the settings that need a restart'
assert_exit 0 'would restart to change WEAVE_MTU' launch 1 --dry-run --mtu 1300
assert_exit 0 'restarting the plugin to change --no-multicast-route, WEAVE_MTU' \
  launch 1 --mtu 1300 --dns-ttl 4 --no-multicast-route --log-level warning
assert_eq "$(ttl)" 4 TTL

scenario 'the status server accepts the names that it is given'
launch_as_previewed 1 true --status-names one.example,two.example --proxy=false
scrape() { on 1 curl -sS --noproxy '*' -H "Host: $1:6782" http://127.0.0.1:6782/metrics; } # NAME
assert_contains "$(scrape two.example)" weave_build_info
assert_contains "$(scrape three.example)" --status-names

scenario 'neither a replaced password nor its successor restarts the daemon'
mesh_ready 2
weave 2 password --change --stdin --yes <<<third-password >/dev/null
for password in first-password third-password; do launch_as_previewed 2 false --password=$password; done

scenario 'without its record, the daemon has the settings of the last restart but no trust, and says so'
launch 1 --dns-ttl 5 >/dev/null
on 1 truncate -s 10 /var/lib/weave/launch.json
restart_plugin 1
wait_for 15 status_shows 1 'launch.json is ignored'
assert_eq "$(ttl)" 4 TTL
assert_eq "$(setting 1 WEAVE_PUBLISH_PORTS) $(setting 1 WEAVE_PUBLISH_ADDRESSES)" 'none none' 'ports and addresses'
on 1 rm /var/lib/weave/launch.json
assert_exit 0 'the settings of the last launch are lost' launch 1
wait_for 15 status_omits 1 'launch.json is ignored'
assert_eq "$(setting 1 WEAVE_PUBLISH_PORTS)" none ports

clean_host 2
for number in 1 2; do wait_for 15 has_no_gateway $number; done
launch_down
