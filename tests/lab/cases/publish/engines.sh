#!/usr/bin/env bash
# A port stays open while dockerd 26 restarts with iptables-legacy, and after an upgrade to 28.
# Before that version, the daemon maintains a rule in Docker's chain.
export ENGINE=26 LAB_TEMPLATES=
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

lab_up 1
mkdir -p "$WORK/legacy"
for program in iptables ip6tables; do ln -sf "$(command -v $program-legacy)" "$WORK/legacy/$program"; done
path=$(<"$RUN/path")
echo "$WORK/legacy:$path" >"$RUN/path"
lab dockerd 1 stop
on 1 sh -ec 'nft flush ruleset; iptables-legacy -P FORWARD DROP'
lab dockerd 1 start
plugin_up 1

network 1 web --subnet 10.40.0.0/16
d 1 run -d --name web --network web --restart always --label "$PUBLISH=80" lab answer 0 >/dev/null
is_open() { assert_response_again "10.40.* $UNDERLAY.254" router "tcp $UNDERLAY.1 80 wait=2"; }
has_rule() { on 1 iptables-legacy -S DOCKER | matches -e '-o weave-gw .*DNAT'; }
is_open
has_rule
on 1 iptables-legacy -F DOCKER
is_open
lab dockerd 1 restart
is_open

echo "$WORK/legacy:$("$LIB/../host/engines.sh" 28):$path" >"$RUN/path"
lab dockerd 1 restart
assert_contains "$(d 1 version -f '{{.Server.Version}}')" 28.
is_open
assert_contains "$(d 1 network inspect weave_uplink)" nat-unprotected

clean_host 1
wait_for 15 has_no_gateway 1
