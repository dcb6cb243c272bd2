#!/usr/bin/env bash
# `weave logs` shows the plugin's log while it runs, crashes, restarts and is stopped. LOG_LEVEL
# selects modules, messages have their network and endpoint, and both sides log a transfer.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

mesh_up 2 LOG_LEVEL=warn,ipam=info,mesh=debug,weave_net::plugin=debug
for number in 1 2; do wait_for 8 weave $number prime; done
ipam_network 2 web --subnet 10.99.0.0/24
# Each host owns one half of the subnet, so one of these addresses needs a transfer.
run 1 low web --ip 10.99.0.7
run 1 high web --ip 10.99.0.207
log_contains 1 'joined the IPAM ring'
weave 1 logs | grep -qE 'received an IP range from a peer peer="host2 .* range=10\.99\.0\.(7|207)$'
weave 2 logs | grep -qE 'transferred an IP range to a peer peer="host1 .* range=10\.99\.0\.(7|207)$'
ids=$(d 1 inspect -f '{{with .NetworkSettings.Networks.web}}{{.NetworkID}} {{.EndpointID}}{{end}}' low)
log_contains 1 "DEBUG network{id=${ids:0:12}}:endpoint{id=${ids:65:12}}: plugin call succeeded"
weave 1 logs | matches -E 'DEBUG.*(dialling|accepted connection)'
assert_omits 'DEBUG.*finished setting up network' weave 1 logs
assert_eq "$(weave 1 logs -n 2 | wc -l)" 2 lines
assert_exit 2 'one of these modules' launch 1 --log-level ipman=debug

# Backtraces have symbols only if the daemon can open its executable by path.
on 1 test -f "$(on 1 readlink "/proc/$(daemon_pid 1)/exe")"

# The follower ends by itself, without an error, once its reader has seen a crash and then
# the warning of a restarted plugin.
follow() {
  on 1 timeout 600 "$WEAVE" logs -f 2>"$WORK/errors" |
    sed '/exited unexpectedly/,${/unknown-flag/q}' >"$WORK/followed"
}
follow &
follower=$!
kill_daemon 1
wait_for 10 log_contains 1 'exited unexpectedly'
lab plugin 1 disable -f
log_contains 1 'joined the IPAM ring'
d 1 plugin set "$PLUGIN" EXTRA_ARGS=--unknown-flag
lab plugin 1 enable
wait $follower || fail "weave logs -f: $(<"$WORK/errors")"
assert_empty cat "$WORK/errors"
assert_contains "$(tail -n 1 "$WORK/followed")" unknown-flag
