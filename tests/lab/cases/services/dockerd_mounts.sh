#!/usr/bin/env bash
# dockerd on host 2 has its own mount namespace, like Ubuntu's snap. Its sandboxes and its data root
# are invisible to the rest of the host.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/services.sh"
. "$(dirname "$0")/../../lib/launch.sh"

lab_up 2
cat >"$WORK/private" <<'SCRIPT'
mkdir /var/lib/private
mv /var/lib/docker /var/lib/hidden
mount --bind /var/lib/hidden /var/lib/private
exec "$@"
SCRIPT
restart_dockerd_in_namespace 2 "$WORK/private" --exec-root /var/run/snap.docker --data-root /var/lib/private

scenario "the swarm's certificate is found"
swarm_make 2
for number in 1 2; do launch $number >/dev/null; done
mesh_ready 2

scenario "virtual IPs and weave attach work"
for number in 1 2; do wait_for 40 plugin_known_to_swarm $number; done
network 1 web --attachable
vip_service site web 1 --constraint node.hostname==host1
wait_for 30 has_running_tasks site 1
run 2 probe web
wait_for 10 has_answers 2 probe "$(vip site)" 1 1
weave 2 attach 10.99.1.2/24 probe >/dev/null
[[ -n $(interface 2 probe 10.99.1.2) ]] || fail 'the attached interface is missing'
weave 2 detach probe >/dev/null

scenario "a sandbox that cannot be opened is reported"
warns() { [[ $(weave 2 status) == *'docker restart probe'* ]]; }
is_quiet() { status_omits 2 'cannot open the network namespace'; }
is_quiet
key=$(d 2 inspect -f '{{.NetworkSettings.SandboxKey}}' probe)
on 2 nsenter -m -t "$(on 2 cat /run/docker.pid)" umount -l "$key"
wait_for 10 warns
d 2 rm -f probe >/dev/null
wait_for 10 is_quiet

d 1 service rm site >/dev/null
wait_for 30 no_tasks_left
wait_for 30 d 1 network rm web
launch_down
