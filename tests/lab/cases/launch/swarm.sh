#!/usr/bin/env bash
# In a swarm, `weave launch` on each node is sufficient. Nodes authenticate as swarm members,
# services use the plugin's networks, and other containers use the `weave` network through the
# proxy, on managers and workers.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

lab_up 3
swarm_make 3
for number in 1 2 3; do launch $number >/dev/null; done
mesh_ready 3
for number in 1 2 3; do
  wait_for 40 plugin_known_to_swarm $number
  p $number run -d --name c$number lab >/dev/null
done
wait_for 5 names 3 c3 c1.weave.local "$(address 1 c1 weave)"
for number in 1 2; do wait_for 5 reaches $number c$number "$(address 3 c3 weave)"; done

d 1 network create -d "$PLUGIN" --attachable web >/dev/null
d 1 service create -d --no-resolve-image --name shop --network web --replicas 3 lab answer 80 tcp >/dev/null
wait_for 60 has_running_tasks shop 3
run 2 client web
answers() { d 2 exec client sh -c 'echo | socat -t 10 - TCP4:shop:80,connect-timeout=10'; }
wait_for 20 answers
d 2 rm -f client >/dev/null
d 1 service rm shop >/dev/null
wait_for 30 prints '' d 1 ps -q -f label=com.docker.swarm.service.name
wait_for 30 d 1 network rm web
launch_down
