#!/usr/bin/env bash
# An Engine that takes 7 s for each `docker info` joins a swarm, and the daemon notices.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 1
wait_for 20 has_scope 1 local

# The Engine asks its default runtime for its version in each such request.
program=$WORK/slow-version
printf '#!/bin/sh\n[ "$1" != --version ] || sleep 7\nexec runc "$@"\n' >"$program"
chmod +x "$program"
on 1 sh -c 'echo "{\"default-runtime\": \"slow\", \"runtimes\": {\"slow\": {\"path\": \"$1\"}}}" >/etc/docker/daemon.json
  kill -HUP "$(cat /run/docker.pid)"' - "$program"
wait_for 10 knows_slow_runtime 1

swarm_make 1
wait_for 60 has_scope 1 global
