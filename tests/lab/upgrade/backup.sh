#!/usr/bin/env bash
# A backup of the previous version, made as in docs/guides/install.md, restores a host after the mesh has
# been upgraded and given a password. So does a launch after an attempt to downgrade.
. "$(dirname "$0")/common.sh"

assert_rejoined() {
  mesh_ready 2
  assert_eq "$(value 2 '{{.mesh.id}}')" "$identity" 'the identity'
  wait_for 10 prints "$(weave 1 password)" weave 2 password
  wait_for 30 reaches 1 c1 "$(address 2 c2 weave)"
}

PROGRAM=$OLD launch_up 2
for number in 1 2; do run $number c$number weave; done
identity=$(value 2 '{{.mesh.id}}')
wait_for 10 on 2 grep -q host1 /var/lib/weave/known-peers.json
on 2 tar -C /var/lib --exclude=ipam --exclude='*swarm-nodes.json' -cf /run/weave.tar weave

for number in 1 2; do upgrade_by_launch $number; done
mesh_ready 2
quietly weave 1 password --change --stdin --yes <<<a-password-of-our-own

scenario 'the backup'
quietly weave 2 stop
on 2 sh -c 'rm -rf /var/lib/weave && tar -C /var/lib -xf /run/weave.tar'
quietly launch 2
assert_rejoined

scenario 'a downgrade, which may fail'
quietly weave 2 stop
PROGRAM=$OLD launch 2 >/dev/null 2>&1 || true
upgrade_by_launch 2
assert_rejoined
