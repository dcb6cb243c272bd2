#!/usr/bin/env bash
# Every host reports a published port that no host accepts.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

launch_up 2
run 1 web weave --label "$PUBLISH=80"
wait_for 30 lists_port 2 '80/tcp web 1/1 host1'
wait_for 15 has_no_warning 2 'no host accepts'

on 1 sysctl -qw net.ipv4.ip_forward=0
wait_for 30 has_warning 2 'no host accepts a published port: 80/tcp of web (on host1)'
wait_for 15 has_warning 1 'does not forward packets'

on 1 sysctl -qw net.ipv4.ip_forward=1
wait_for 30 has_no_warning 2 'no host accepts'
launch_down
