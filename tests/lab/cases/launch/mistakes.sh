#!/usr/bin/env bash
# `weave launch` changes nothing if its input is invalid, and undoes its changes if the plugin
# cannot start or a component is not serving.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
template=image

lab_up 1
with() { on 1 env "$1" timeout 300 "$WEAVE" launch "${@:2}"; } # K=V ARGS...
start_helper() { on 1 sh -c 'echo $$ >/run/helper.pid; exec "$@"' - "$@" & } # CMD...
stop_helper() {
  on 1 kill "$(on 1 cat /run/helper.pid)"
  wait_for 5 on 1 test ! -e "/proc/$(on 1 cat /run/helper.pid)"
}

scenario 'unsupported engines'
# Podman responds to /plugins with 404.
start_helper python3 "$CLIENTS/fake_engine.py" /run/podman.sock /run/rootless.sock
wait_for 10 on 1 test -S /run/rootless.sock
assert_exit 1 'has no plugin API; Podman' with DOCKER_HOST=unix:///run/podman.sock
assert_exit 1 'runs in rootless mode' with DOCKER_HOST=unix:///run/rootless.sock
stop_helper

scenario "a network of another driver has the default network's name"
docker_state() { d 1 plugin ls; d 1 network ls -q; on 1 sh -c 'ip -br link; nft list tables; ip netns list'; }
d 1 network create weave >/dev/null
before=$(docker_state)
assert_exit 1 'network `weave`: ' launch 1 --port 7000 --password=first-password
assert_eq "$(docker_state)" "$before" 'Docker after a failed first launch'
on 1 test ! -e /var/lib/weave/password.json
d 1 network rm weave >/dev/null

scenario "a file blocks the directory of the plugin's log"
# This host has no journal to refer to.
on 1 touch /run/weave
before=$(docker_state)
if output=$(launch 1 2>&1); then fail 'the launch succeeded'; fi
assert_contains "$output" 'the plugin failed to start: cannot create the log /run/weave/log: File exists'
[[ $output != *journalctl* && $output != *'dial unix'* ]] || fail "misleading advice: $output"
assert_eq "$(docker_state)" "$before" 'Docker after a failed start'

scenario 'without `weave launch`, every command that needs the daemon shows the cause'
weave 1 setup >/dev/null
lab plugin 1 enable
assert_refused 'cannot create the log' network 1 web --subnet 10.40.0.0/16
assert_exit 3 'cannot create the log' weave 1 status
assert_exit 0 'cannot create the log' weave 1 logs
on 1 rm /run/weave

scenario 'a directory blocks the control socket'
on 1 mkdir -p /run/weave/control.sock/blocked
assert_exit 1 'failed to listen on the control socket' launch 1
remove_plugin 1
on 1 rm -rf /run/weave

scenario 'the tunnel could not carry any traffic'
start_helper socat -u UDP6-RECV:6783 /dev/null
wait_for 10 eval 'on 1 ss -Hlun | matches :6783'
assert_exit 1 'another program uses UDP port 6783' launch 1 --password=second-password
stop_helper

launch 1 --port 7000 --password=second-password --mtu=1300 >/dev/null

scenario 'invalid settings change nothing'
before="$(plugin_settings 1) $(daemon_pid 1)"
assert_exit 2 "invalid value '70000' for '--port" launch 1 --port 70000
assert_exit 2 "invalid value '70000' for 'WEAVE_PORT'" with WEAVE_PORT=70000
assert_exit 2 "unexpected argument '--verbose'" launch 1 --verbose $UNDERLAY.2
assert_exit 2 WEAVE_PEERS with WEAVE_PEER=$UNDERLAY.2
assert_exit 2 'no such address' launch 1 --host $UNDERLAY.99
assert_exit 2 'part of the range' launch 1 --ipalloc-default-subnet 10.1.0.0/16
assert_exit 2 --docker-socket launch 1 -H unix:///var/run/docker.sock
assert_exit 2 'takes no settings' weave 1 launch-proxy -H tcp://127.0.0.1:12375
assert_exit 2 WEAVE_MTU on 1 env WEAVE_MTU=1 timeout 60 "$WEAVE" daemon
assert_exit 0 Usage: launch 1 $UNDERLAY.2 --help
assert_exit 0 'ignoring obsolete --name' launch 1 --name 02:00:00:00:00:01
start_helper socat TCP-LISTEN:7100,fork,reuseaddr /dev/null
is_listening() { [[ -n $(on 1 ss -Hltn 'sport = 7100') ]]; }
wait_for 10 is_listening
assert_exit 1 'another program uses TCP port 7100' launch 1 --port 7100
assert_eq "$(plugin_settings 1) $(daemon_pid 1)" "$before" 'settings and pid of the daemon'

scenario 'a failed reconfiguration and a failed upgrade both leave the previous plugin running'
plugin_state() { plugin_settings 1; on 1 sh -c 'jq -c .current /var/lib/weave/password.json; cksum /var/lib/docker/plugins/*/rootfs/weave | cut -d" " -f1'; }
other_build "$WORK/next"
run 1 bystander weave
lab plugin 1 disable -f
lab plugin 1 set WEAVE_MTU=
lab plugin 1 enable
wait_for 10 weave 1 status
before=$(plugin_state)
for program in "$WEAVE" "$WORK/next"; do
  PROGRAM=$program assert_exit 1 'weaveDNS: ' launch 1 --password=third-password --dns-listen-address 127.0.0.1:7100
  assert_eq "$(plugin_state)" "$before" 'the plugin after a failed launch'
  d 1 restart bystander >/dev/null
done

scenario 'a launch that only enables a component is undone too, with the settings that were reloaded'
launch 1 -H tcp://127.0.0.1:7100 --proxy=false >/dev/null
assert_omits WEAVE_MTU=1300 plugin_settings 1
before="$(plugin_state) $(weave 1 password) $(setting 1 WEAVE_DNS_TTL)" daemon=$(daemon_pid 1)
for program in "$WEAVE" "$WORK/next"; do
  PROGRAM=$program assert_exit 1 'API proxy on tcp://127.0.0.1:7100' launch 1 --proxy --dns-ttl 9
  wait_for 5 eval '[[ $(weave 1 env 2>&1) == *"the proxy is off"* ]]'
  assert_eq "$(plugin_state) $(weave 1 password) $(setting 1 WEAVE_DNS_TTL)" "$before" 'the plugin after a failed launch'
  runs_program 1 "$WEAVE" || fail 'the previous version is not running'
  [[ $program != "$WEAVE" ]] || assert_eq "$(daemon_pid 1)" "$daemon" 'pid of the daemon'
done
rm "$WORK/next"
stop_helper

scenario 'configuring the proxy enables it'
weave 1 stop-proxy
launch 1 --no-dns -H unix:///run/weave/other.sock >/dev/null
d 1 -H unix:///run/weave/other.sock version >/dev/null
launch_down
