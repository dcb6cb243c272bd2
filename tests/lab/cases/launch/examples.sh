#!/usr/bin/env bash
# Runs the commands in examples/README.md: the Compose project on two hosts, then the swarm stack.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"
template=image
document=$REPO/examples/README.md

# Debian 12 has Compose 1, which is a separate command and does not set the variable.
typed() { # N COMMAND
  on "$1" env IMAGE=alpine COMPOSE_PROJECT_NAME=compose bash -c "cd '$REPO/examples'; PATH='$BUNDLE/rootfs':\$PATH; ${2/#docker compose/docker-compose}"
}
client_heard() { [[ $(d 1 service logs --raw hello_client) == *"Hello from $1"* ]]; } # HOSTNAME

lab_up 2
for number in 1 2; do readme_prepare $number; done
assert_eq "$(readme_follow 'Run a Compose project across two hosts')" 'Hello from Compose'
for number in 1 2; do typed $number 'docker compose -f compose/compose.yaml down'; done
for number in 1 2; do assert_empty d $number ps -aq; done
launch_down

swarm_make 2
readme_follow 'Deploy a swarm stack'
wait_for 60 has_running_tasks hello_web 2
for number in 1 2; do wait_for 30 client_heard host$number; done
assert_contains "$(weave 1 status networks | grep hello_default)" ' yes'
d 1 stack rm hello
wait_for 30 no_tasks_left
launch_down
