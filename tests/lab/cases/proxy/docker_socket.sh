#!/usr/bin/env bash
# A non-default Docker socket: `weave launch` takes it from DOCKER_HOST or --docker-socket, and all
# components use it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

lab_up 1
elsewhere=/etc/docker/engine/docker.sock
on 1 mkdir -p /etc/docker/engine /var/lib/engine
engine_at() { # SOCKET: makes this the engine's only socket
  lab dockerd 1 restart --host unix:///run/docker.sock --host "unix://$1"
  on 1 rm /run/docker.sock
}
e() { on 1 env DOCKER_HOST=unix://$elsewhere "$@"; } # runs a command with the non-default DOCKER_HOST
joins() { # NAME: a container through the proxy
  assert_contains "$(p 1 run --rm --name "$1" lab sh -c 'ip -o -4 addr; hostname -f')" "$1.weave.local"
}
in_force() { weave 1 status settings | awk '$1 == "WEAVE_DOCKER_SOCKET"'; }
has_network() { e docker network inspect weave >/dev/null; }

engine_at $elsewhere
assert_refused 'DOCKER_HOST=unix' launch 1
e timeout 300 "$WEAVE" launch >/dev/null
wait_for 15 has_network
wait_for 10 p 1 version
joins first
assert_contains "$(in_force)" "unix://$elsewhere"
e docker run -d --name c1 --network none lab >/dev/null
assert_contains "$(weave 1 attach net:10.2.1.0/24 c1)" 10.2.1.
assert_contains "$(weave 1 ps)" 10.2.1.
assert_eq "$(on 1 stat -L -c '%a %u %g' /run/weave/weave.sock)" "$(on 1 stat -c '%a %u %g' $elsewhere)"

# The daemon reconnects when the engine recreates its socket.
engine_at $elsewhere
wait_for 20 has_network
wait_for 20 p 1 version
joins again

# If DOCKER_HOST points at the proxy, the commands use the original Docker socket.
environment=$(e "$WEAVE" env)
assert_eq "$environment" "export DOCKER_HOST=unix:///var/run/weave/weave.sock ORIG_DOCKER_HOST=unix://$elsewhere"
daemon=$(daemon_pid 1)
e bash -c "$environment; timeout 300 $WEAVE launch" >/dev/null
assert_eq "$(daemon_pid 1)" "$daemon" 'pid of the daemon'
e "$WEAVE" stop >/dev/null
assert_eq "$(e docker plugin inspect -f '{{.Enabled}}' "$PLUGIN")" false 'enabled'
e bash -c "$environment; timeout 300 $WEAVE launch" >/dev/null
wait_for 10 p 1 version
joins led
e docker rm -f c1 >/dev/null
e "$WEAVE" stop >/dev/null

# An explicit socket, given as a symlink.
on 1 ln -s $elsewhere /run/link.sock
launch 1 --docker-socket=/run/link.sock >/dev/null
wait_for 10 p 1 version
joins linked

# The proxy takes over Docker's default socket. Commands that stop it must not go through it.
launch 1 -H unix:///var/run/docker.sock >/dev/null
launch 1 --mtu 1300 >/dev/null
d 1 version >/dev/null
assert_exit 0 DOCKER_HOST=unix:///run/link.sock weave 1 stop
on 1 rm /run/link.sock
e timeout 300 "$WEAVE" launch >/dev/null
assert_contains "$(in_force)" "unix://$elsewhere"
on 1 ln -s /run/docker.sock /run/alias.sock
on 1 env DOCKER_HOST=unix:///run/alias.sock timeout 60 "$WEAVE" stop 2>/dev/null
launch 1 >/dev/null
d 1 version >/dev/null
on 1 timeout 120 "$WEAVE" reset --yes --force 2>/dev/null
assert_empty e docker network ls -q -f name=weave
