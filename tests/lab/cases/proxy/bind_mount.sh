#!/usr/bin/env bash
# Containers that bind-mount the proxy's socket, or its dedicated directory, can still use it after
# the daemon has restarted.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

pings() { # CONTAINER SOCKET
  printf 'GET /_ping HTTP/1.0\r\n\r\n' | d 1 exec -i "$1" socat -t 10 - "UNIX-CONNECT:$2" | matches '200 OK'
}
all_ping() { pings file /docker.sock && pings read-only /docker.sock && pings directory /proxy/weave.sock; }

lab_up 1
# Docker creates this directory when a container with the mount starts before the daemon.
on 1 mkdir -p /run/weave/weave.sock
launch 1 >/dev/null
wait_for 10 p 1 version
run 1 file none -v /var/run/weave/weave.sock:/docker.sock
run 1 read-only none --read-only -v /run/weave/weave.sock:/docker.sock:ro
run 1 directory none -v /var/run/weave-proxy:/proxy
wait_for 5 all_ping
assert_eq "$(d 1 exec directory ls -A /proxy)" weave.sock

restart_plugin 1
wait_for 10 all_ping
kill_daemon 1
wait_for 10 all_ping
wait_for 10 weave 1 stop-proxy
weave 1 launch-proxy >/dev/null
wait_for 10 all_ping
assert_refused 'Read-only file system' d 1 exec read-only chmod 666 /docker.sock
launch_down
