#!/usr/bin/env bash
# A host that was added later leaves nothing of its removed networks in the ring. It keeps starting
# containers when the first hosts are gone, and nothing remains of those.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

FLAGS=(--password correct-horse-battery-staple --ipalloc-takeover-after 40s)
starts() { d "$1" run --rm --network weave lab true; } # N
ring_subnets() { ipam "$1" '.ipam.subnets | length'; } # N
is_forgotten() { omits "host$2" ipam "$1" '.mesh.peers[].nickname, .ipam.subnets[].peers[].nickname'; } # N M

lab_up 4
for number in 1 2; do launch $number $(peer_list 2) "${FLAGS[@]}" >/dev/null; done
wait_for 15 starts 1
for number in 3 4; do launch $number "$UNDERLAY.1" "${FLAGS[@]}" >/dev/null; done
mesh_ready 4
for number in 1 2 3 4; do wait_for 15 starts $number; done

scenario 'removed networks'
before=$(ring_subnets 3)
for job in job{1..3}; do
  network 3 $job --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=$job
  d 3 run --rm --network $job lab true
done
wait_for 10 prints $((before + 3)) ring_subnets 3
d 3 network rm job{1..3} >/dev/null
for number in 1 2 3 4; do wait_for 200 prints "$before" ring_subnets $number; done

for first in 2 1; do
  scenario "host$first is switched off"
  lab poweroff $first
  for number in 3 4; do
    wait_for 90 is_forgotten $number $first
    wait_for 10 nothing_lost $number
    starts $number
    wait_for 30 weave $number status --check
  done
done

scenario 'the first hosts return'
for number in 1 2; do lab poweron $number; done
mesh_ready 4
for number in 1 2; do wait_for 30 starts $number; done
launch_down
