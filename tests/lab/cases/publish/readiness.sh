#!/usr/bin/env bash
# The status tells why a port serves nobody, and a container that survives SIGTERM returns.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

mesh_up 1
network 1 web --subnet 10.40.0.0/16

# The first process of a container ignores the signals that it does not handle.
d 1 run -d --name stubborn --network web --label "$PUBLISH=80" lab sleep 3000 >/dev/null
serve stubborn 80 inside 1 stubborn
wait_for 10 lists_port 1 '80/tcp stubborn 1/1 host1'
d 1 kill -s TERM stubborn >/dev/null

# The next daemon knows which containers are stopping, although Docker does not tell it.
d 1 run -d --name draining --network web --label "$PUBLISH=84" --stop-signal QUIT --stop-timeout 3000 lab sleep 3000 >/dev/null
wait_for 10 lists_port 1 '84/tcp draining 1/1 host1'
d 1 kill -s QUIT draining >/dev/null
wait_for 10 lists_port 1 '84/tcp draining 0/1 host1'
kill_and_replace_daemon 1
d 1 run -d --name later --network web --label "$PUBLISH=85" --stop-timeout 3000 lab sleep 3000 >/dev/null
wait_for 10 lists_port 1 '85/tcp later 1/1 host1'
lists_port 1 '84/tcp draining 0/1 host1' || fail 'a stopping container is ready again after a restart of the daemon'

# It also learns of a signal that arrived while no daemon was running.
lab plugin 1 disable -f
d 1 kill -s TERM later >/dev/null
lab plugin 1 enable
wait_for 10 lists_port 1 '85/tcp later 0/1 host1'
d 1 rm -f draining later >/dev/null

run 1 sick web --label "$PUBLISH=81" --health-cmd false --health-interval 1s --health-retries 1
wait_for 15 has_warning 1 port-closed 'port 81/tcp of container sick has no ready container'
d 1 rm -f sick >/dev/null
wait_for 15 has_no_warning 1 port-closed 'container sick'

run 1 private web --label "$PUBLISH=82:80" --label 'works.weave.allow=proxy:80, *:82'
run 1 public web --label "$PUBLISH=83:80" --label 'works.weave.allow=proxy:80, *:80'
wait_for 30 has_warning 1 port-closed 'policy denies every client of port 82/tcp of container private'
has_no_warning 1 port-closed 'container public' || fail 'a port that admits everybody counts as closed'
d 1 rm -f private public >/dev/null
wait_for 15 has_no_warning 1 port-closed 'container private'

has_survived() { lab log 1 | matches 'survived its stop signal'; }
wait_for 40 has_survived
assert_response 'stubborn *' router "tcp $UNDERLAY.1 80 wait=2"

clean_host 1
wait_for 15 has_no_gateway 1
