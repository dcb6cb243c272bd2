#!/usr/bin/env bash
# Docker stops right after a change, as it does in a script. Whether the absence of the host is an outage
# depends on what ran there at that moment.
# Long: waits until stopped hosts count as lost.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/outages.sh"

launch_up 4
for number in 2 3; do run $number "app$number" weave --restart always; done
for number in 2 3; do wait_for 20 has_row 1 "app$number 1/1 host$number -"; done

scenario 'a container has just been replaced'
d 2 rm -f app2 >/dev/null
wait_for 20 status_omits 1 app2
run 2 app2 weave --restart always
pause 1
lab dockerd 2 stop

scenario 'the last container has just been removed'
d 3 rm -f app3 >/dev/null
lab dockerd 3 stop

scenario 'the daemon of a host without containers has just started'
restart_plugin 4
pause 1
lab dockerd 4 stop

wait_for 60 has_row 1 '.*host host2 has been unreachable.*services that are down: app2.*'
wait_for 60 has_row 1 '.*hosts host[34], host[34] have been unreachable.*no service is affected.*'

for number in 2 3 4; do lab dockerd $number start; done
launch_down
