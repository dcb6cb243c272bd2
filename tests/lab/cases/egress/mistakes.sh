#!/usr/bin/env bash
# A container whose label cannot be enforced does not start, and later gaps are in the status.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

mesh_up 1
network 1 web --internal --subnet 10.40.0.0/16
network 1 usual --subnet 10.50.0.0/16
d 1 network create --internal inner >/dev/null

start() { d 1 run --rm --label "$EGRESS=$1" "${@:2}" lab true; } # LABEL ARGS...
lists_gap() { weave 1 status policy | matches -F -- "$1"; }
lists_policy() { weave 1 status policy | matches -E "^$1 +$2 "; } # CONTAINER LABEL

scenario 'containers that are refused'
assert_refused 'network usual is not an internal Weave Net network; create' start none --network usual
assert_refused 'into the label works.weave.publish' start none --network web -p 8080:80
assert_refused 'use works.weave.allow' start db:5432 --network web
assert_refused 'need a gateway' start none --network web --label works.weave.gateway=false
assert_refused 'accept that with the label works.weave.trusted=true' start none --network web --cap-add SYS_ADMIN
assert_refused "did you mean $EGRESS?" d 1 run --rm --network usual --label works.weave.egres=none lab true
for other in usual bridge inner; do
  d 1 create --name two --network web --label $EGRESS=none lab >/dev/null
  d 1 network connect $other two
  assert_refused "network $other is not an internal Weave Net network" d 1 start two
  d 1 rm two >/dev/null
done

scenario 'labels that open nothing'
d 1 create --name made lab >/dev/null
d 1 commit --change "LABEL $EGRESS=* works.weave.trusted=true" made labelled >/dev/null
assert_refused 'network usual is not an internal' d 1 run --rm --network usual --label "$EGRESS=*" labelled true
assert_refused 'it has NET_ADMIN' d 1 run --rm --network web --cap-add NET_ADMIN labelled true
d 1 run -d --name inherited --network web labelled >/dev/null
restricted 1 elsewhere bridge none
restricted 1 app web none --label works.weave.audit=true
wait_for 10 lists_policy inherited none
assert_prohibited 1 app TCP:$UNDERLAY.1:6783
wait_for 10 has_warning 1 label-ineffective "the label $EGRESS opens nothing for container inherited: the image has the same value"
wait_for 10 has_warning 1 label-ineffective 'has no effect on container elsewhere: it is on no Weave Net network'
d 1 rm -f inherited elsewhere >/dev/null

scenario 'gaps'
for other in bridge usual; do
  d 1 network connect $other app
  wait_for 10 has_warning 1 policy-gap "does not confine container app: its network $other is not an internal"
  d 1 network disconnect $other app
done
restricted 1 admin web none --cap-add NET_ADMIN --label works.weave.trusted=true
run 1 sidecar container:app --cap-add NET_ADMIN
wait_for 10 status_shows 1 'gaps at admin, sidecar'
d 1 rm -f admin sidecar >/dev/null
weave 1 attach app >/dev/null
wait_for 10 has_warning 1 policy-gap 'does not confine container app: its interface with the address'
weave 1 detach app >/dev/null
weave 1 expose web >/dev/null
wait_for 10 lists_gap 'it reaches this host, which has exposed its network'
wait_for 10 status_shows 1 'outbound for 1 container, with gaps at app'
weave 1 hide web >/dev/null
wait_for 10 has_no_warning 1 any $EGRESS

scenario 'nothing remains'
d 1 rm -f app >/dev/null
wait_for 15 has_no_gateway 1
wait_for 10 omits weave-egress on 1 ip netns exec weave nft list tables

scenario 'without weaveDNS, only addresses can be listed'
d 1 plugin disable -f "$PLUGIN" >/dev/null
d 1 plugin set "$PLUGIN" WEAVE_DNS=false
d 1 plugin enable "$PLUGIN" >/dev/null
assert_refused 'weaveDNS is disabled' start api.example --network web
start 10.0.0.0/8 --network web
