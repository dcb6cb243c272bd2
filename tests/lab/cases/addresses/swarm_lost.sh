#!/usr/bin/env bash
# The swarm manager, which allocates for all nodes, loses its IPAM state, with and without an engine
# restart. No task's address is allocated twice.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

swarm_up 3
# A small subnet forces transfers from the other nodes.
network 1 web --ipam-driver "$PLUGIN" --subnet 10.40.0.0/27 --attachable
service site web 6
have_addresses() { # COUNT
  all_addresses 3 web >"$WORK/addresses"
  [[ $(awk 'NF == 2' "$WORK/addresses" | wc -l) == "$1" ]]
}
assert_tasks_unique() { # COUNT
  # Right after the manager restarts, swarm still lists tasks that exited with the engine as
  # running.
  wait_for 30 have_addresses "$1"
  assert_unique "$WORK/addresses" "$1"
}
assert_tasks_unique 6
lose() { on 1 rm -rf /var/lib/weave/ipam; }

d 1 plugin disable -f "$PLUGIN" >/dev/null
lose
d 1 plugin enable "$PLUGIN" >/dev/null
wait_for 15 has_connections 1 2
d 1 service scale -d site=9 >/dev/null
wait_for 60 has_running_tasks site 9
assert_tasks_unique 9
wait_for 10 nothing_lost 2

# Swarm requests all known addresses again when its engine starts.
lab dockerd 1 stop
lose
lab dockerd 1 start
wait_for 15 has_connections 1 2
wait_for 90 has_running_tasks site 9
d 1 service scale -d site=12 >/dev/null
wait_for 60 has_running_tasks site 12
assert_tasks_unique 12
wait_for 10 nothing_lost 2
for number in 1 2 3; do no_conflicts $number || fail "$(ipam $number '.ipam.conflicts[]')"; done

# Addresses of removed tasks are freed.
d 1 service rm site >/dev/null
# A node deletes its copy of the network after stopping the last task, and before removing that task's
# container. If a new task starts meanwhile, dockerd starts it twice and may lose its interface.
for number in 1 2 3; do
  wait_for 30 prints '' d $number ps -aq -f label=com.docker.swarm.service.name=site
done
service other web 12
assert_tasks_unique 12
