#!/usr/bin/env bash
# Captures the state that the bundle in BUNDLE (default: plugin/) writes, as state/NAME. Needs root.
# tests/daemon/golden.rs knows what is configured here.
name=${1:?usage: capture-state.sh NAME}
export LAB=${LAB:-golden}
. "$(dirname "$0")/../lab/lib/hosts.sh"
. "$LIB/launch.sh"
into=$REPO/tests/golden/state/$name
[[ ! -e $into ]] || fail "$into exists, and captures must not change"

trap 'lab down' EXIT
lab down
launch_up 2 --password=golden
for number in 1 2; do run "$number" "c$number" weave; done
wait_for 10 reaches 1 c1 "$(address 2 c2 weave)"
# One address in each half of the range, so that one of them is transferred.
weave 1 ipam claim low 10.32.0.77/12
weave 1 ipam claim high 10.47.0.77/12
weave 1 expose 10.99.0.1/24
weave 1 dns-add 203.0.113.1 -h golden
weave 1 connect 192.0.2.9:7000
weave 1 stop-proxy
peer=$(value 1 '{{.mesh.id}}')
weave 1 stop

mkdir -p "$into"
on 1 tar -C / -c var/lib/weave | tar -C "$into" -x
echo "$peer" >"$into/peer-id"
