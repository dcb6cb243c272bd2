#!/usr/bin/env bash
# Runs the commands that the status prints as remedies, word for word. Each outage must end, and no
# password, encryption or policy may be lost on the way.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

# Prints the first command in the remedy of an outage on host 1 that starts with these words.
remedy() { # CODE WORDS
  weave 1 report --json | jq -er --arg code "$1" --arg words "$2" \
    'first(.warnings[] | select(.code == $code) | .remedy | scan("`([^`]+)`")[] | select(startswith($words)))'
}

is_protected() {
  [[ $(weave 1 password) == "$password" ]] && status_shows 1 'direct, encrypted' &&
    d 2 exec api ping -c 1 -W 1 db && ! d 2 exec stranger ping -c 1 -W 1 db
}

# Waits for an outage, runs its remedy on host N, and checks the result.
follow() { # CODE WORDS [N]
  wait_for 60 remedy "$1" "$2"
  wait_for 30 has_outage 1 "$1"
  local command
  command=$(remedy "$1" "$2")
  scenario "$1: $command"
  on "${3:-1}" bash -c "PATH='$BUNDLE/rootfs':\$PATH; $command" >/dev/null
  for number in 1 2; do wait_for 60 weave $number status --check; done
  wait_for 30 is_protected
}

launch_up 3
run 1 db weave --label works.weave.allow=api --restart always
run 2 api weave
run 2 stranger weave
run 2 web weave --restart always
password=$(weave 1 password)
wait_for 30 is_protected

d 2 pause web >/dev/null
follow service-failing 'docker unpause' 2

d 1 run -d --name job --network weave --restart on-failure:1 lab sh -c 'test -e /ready && exec idle; sleep 5; exit 1' >/dev/null
wait_for 60 remedy service-failing 'docker start'
d 1 cp /etc/hostname job:/ready >/dev/null
follow service-failing 'docker start'

on 1 nsenter -t "$(container_pid 1 db)" -n ip link delete eth0
follow container-cut-off 'docker restart'

d 1 network create open >/dev/null
d 1 network connect open db
follow policy-gap 'docker network disconnect'

run 3 extra weave --restart always
wait_for 20 status_shows 1 extra
weave 3 stop >/dev/null 2>&1
follow host-unreachable 'weave launch' 3

lab poweroff 3
wait_for 60 remedy host-unreachable 'weave remove'
scenario "host-unreachable: $(remedy host-unreachable 'weave remove')"
on 1 bash -c "PATH='$BUNDLE/rootfs':\$PATH; $(remedy host-unreachable 'weave remove') --yes" >/dev/null
for number in 1 2; do wait_for 60 weave $number status --check; done
assert_ne "$(weave 2 password)" "$password" 'the password that the removed host knows'
password=$(weave 2 password)
wait_for 30 is_protected

lab poweron 3
launch_down
