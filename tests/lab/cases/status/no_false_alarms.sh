#!/usr/bin/env bash
# A denied connection is an outage only if the policy seems to have a mistake, and an image cannot
# hide a gap that is one.
. "$(dirname "$0")/../../lib/hosts.sh"

ALLOW=works.weave.allow
member() { # SERVICE NETWORK [ARGS...]
  run 1 "$1" "$2" --label com.docker.compose.project=shop --label "com.docker.compose.service=$1" "${@:3}"
}
keeps_trying() { d 1 exec -d "$1" sh -c 'while :; do timeout 1 socat - "TCP4:$0:80"; done' "$(address 1 "$2" inner)"; } # CLIENT SERVER
is_denied() { weave 1 flows --denied | matches "$1"; } # CLIENT

mesh_up 1
network 1 inner --subnet 10.40.0.0/16
network 1 edge --subnet 10.41.0.0/16
run 1 proxy edge

scenario 'the allowed client is on another network, or stopped'
member api inner --label $ALLOW=proxy:80
d 1 network connect edge api
member db inner --label $ALLOW=backup:80
member cron inner
for server in api db; do keeps_trying cron $server; done
wait_for 20 is_denied cron
stays 30 weave 1 status --check
has_no_warning 1 policy-lockout proxy

scenario 'the allowed client is mistyped'
member cache inner --label $ALLOW=corn:80
keeps_trying cron cache
wait_for 60 has_outage 1 policy-lockout
has_warning 1 policy-lockout corn
d 1 rm -f cron cache >/dev/null

scenario 'an image declares itself trusted'
d 1 commit --change 'LABEL works.weave.trusted=true' proxy trusting >/dev/null
d 1 run -d --name guarded --network inner --label $ALLOW=none trusting >/dev/null
d 1 network connect bridge guarded
wait_for 20 has_warning 1 policy-gap guarded
