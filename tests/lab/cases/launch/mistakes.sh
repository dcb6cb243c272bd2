#!/usr/bin/env bash
# `weave launch` changes nothing if its input is invalid, and fails if a component is not serving.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"

lab_up 1
with() { on 1 env "$1" timeout 300 "$WEAVE" launch "${@:2}"; } # K=V ARGS...
start_helper() { on 1 sh -c 'echo $$ >/run/helper.pid; exec "$@"' - "$@" & } # CMD...
stop_helper() { on 1 kill "$(on 1 cat /run/helper.pid)"; }

# Unsupported engines. Podman responds to /plugins with 404.
start_helper python3 "$CLIENTS/fake_engine.py" /run/podman.sock /run/rootless.sock
wait_for 10 on 1 test -S /run/rootless.sock
assert_exit 1 'has no plugin API; Podman' with DOCKER_HOST=unix:///run/podman.sock
assert_exit 1 'runs in rootless mode' with DOCKER_HOST=unix:///run/rootless.sock
stop_helper

# A network of another driver has the default network's name.
d 1 network create weave >/dev/null
assert_exit 1 'network `weave`: ' launch 1 --port 7000
d 1 network rm weave >/dev/null
launch 1 >/dev/null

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

assert_exit 1 'weaveDNS: ' launch 1 --dns-listen-address 127.0.0.1:7100
stop_helper

# Configuring the proxy enables it.
weave 1 stop-proxy
launch 1 --no-dns -H unix:///run/weave/other.sock >/dev/null
d 1 -H unix:///run/weave/other.sock version >/dev/null
launch_down
