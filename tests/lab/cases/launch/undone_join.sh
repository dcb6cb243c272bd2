#!/usr/bin/env bash
# A host whose launch into a mesh is undone takes none of the mesh's addresses with it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

lab_up 2
launch 1 --password=correct-horse-battery >/dev/null
launch 2 --password=another-long-password >/dev/null
d 2 run --rm --network weave lab true

# The daemon joins the mesh, but its proxy cannot listen.
on 2 socat TCP-LISTEN:7777,fork,reuseaddr /dev/null 2>/dev/null &
wait_for 5 on 2 socat -u /dev/null TCP:127.0.0.1:7777
assert_exit 1 'the launch was undone' launch 2 --password=correct-horse-battery $UNDERLAY.1 -H tcp://127.0.0.1:7777
on 2 pkill -x socat

for number in 1 2; do d $number run --rm --network weave lab true; done
launch_down
