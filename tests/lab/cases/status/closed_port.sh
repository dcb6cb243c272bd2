#!/usr/bin/env bash
# Another host names the cause of a closed port in a single warning, whose link needs only the
# binary. Identical warnings of several hosts are merged.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
. "$LIB/outages.sh"

is_healthy() { weave "$1" status --check | sed -n 1p | matches '^No host reports a problem'; } # N

launch_up 2 --password correct-horse-battery
backend 1 web weave --label "$PUBLISH=80"
wait_for 30 lists_port 2 '80/tcp web 1/1 host1'
wait_for 15 is_healthy 2

on 1 sysctl -qw net.ipv4.ip_forward=0
wait_for 30 warns_first 2 'on host1: this host does not forward packets'
assert_exit 1 'outage: on host1' weave 2 status --check
for number in 1 2; do wait_for 10 prints 1 value $number '{{len .warnings}}'; done
has_metric 1 '^weave_warning\{code="forwarding-blocked".*outage="true"\} 1' || fail 'no metric for the warning'

topic=$(value 2 '{{range .warnings}}{{.code}}{{end}}')
assert_contains "$(weave 2 help "$topic")" "Allow the gateways' range"
assert_contains "$(on 2 curl -sf "http://127.0.0.1:6782/help/$topic")" "Allow the gateways' range"

on 1 sysctl -qw net.ipv4.ip_forward=1
for number in 1 2; do run $number db bridge --label works.weave.alow=web; done
wait_for 30 warns_first 2 'on host1, host2: the label works.weave.alow has no effect'
wait_for 10 weave 2 status --check
launch_down
