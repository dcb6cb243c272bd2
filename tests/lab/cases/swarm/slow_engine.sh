#!/usr/bin/env bash
# An Engine that takes 7 s for each `docker info` joins a swarm, and the daemon notices.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 1
wait_for 20 has_scope 1 local

# The Engine asks its default runtime for its version in each such request.
add_slow_runtime 1 7 --version slow
started=$SECONDS
d 1 info >/dev/null
((SECONDS - started >= 7)) || fail 'the Engine is not slow'

swarm_make 1
wait_for 60 has_scope 1 global
