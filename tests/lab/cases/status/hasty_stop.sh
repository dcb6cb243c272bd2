#!/usr/bin/env bash
# Docker stops right after a change, as it does in a script. Whether the absence of the host is an outage
# depends on what ran there at that moment.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/outages.sh"
trust_underlay

launch_up 4
for number in 2 3; do run $number "app$number" weave --restart always; done
run 3 moved weave --restart always
d 3 run -d --name crashing --network weave --restart always lab sh -c 'exit 3' >/dev/null
d 3 run -d --name given-up --network weave --restart on-failure:1 lab sh -c 'sleep 2; exit 3' >/dev/null
d 2 run -d --name attached --restart always lab >/dev/null
weave 2 attach attached >/dev/null
for name in app2 app3 moved attached crashing given-up; do wait_for 40 has_row 1 "$name [01]/1 host[23] .*"; done
wait_for 40 has_row 1 '.*!.*given-up.*'

# On host 2, a container has just been replaced.
d 2 rm -f app2 >/dev/null
wait_for 20 status_omits 1 app2
run 2 app2 weave --restart always
wait_for 10 weave 2 dns-lookup app2
lab dockerd 2 stop

# On host 3, the last containers have just been disconnected or removed.
d 3 network disconnect weave moved
d 3 rm -f app3 crashing given-up >/dev/null
lab dockerd 3 stop

# Host 4 has no containers, and its daemon has just started.
restart_plugin 4
wait_for 10 has_connections 4 1
pause 1
lab dockerd 4 stop

scenario 'the host with containers is an outage'
wait_for 60 has_row 1 '.*host host2 has been unreachable.*services that are down: app2, attached.*'

scenario 'the hosts without containers are not'
for number in 3 4; do
  wait_for 60 has_row 1 ".*host host$number has been unreachable.*no service is affected.*"
done

for number in 2 3 4; do lab dockerd $number start; done
launch_down
