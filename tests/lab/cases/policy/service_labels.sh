#!/usr/bin/env bash
# The policy in a service's own labels changes on every node without replacing a task.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"

ECHO='/usr/bin/socat TCP6-LISTEN:80,fork,reuseaddr PIPE'

# Creates a service on the worker that echoes on port 80.
echo_service() { # NAME [ARGS...]
  d 1 service create -d --no-resolve-image --name "$1" --network web --constraint node.hostname==host2 \
    --restart-delay 1s --stop-grace-period 0s "${@:2}" lab sh -c "$ECHO" >/dev/null
}
runs() { [[ -n $(task_container 2 "$1") ]]; }
at() { address 2 "$(task_container 2 "$1")" web; } # SERVICE
update() { d 1 service update -d "${@:2}" "$1" >/dev/null; } # SERVICE ARGS...
allow() { update "$1" --label-add "$ALLOW=$2"; }            # SERVICE LIST
is_denied() { ! echoes 1 "$1" tcp "$(at "$2")" 80; }        # CLIENT SERVICE
admits_only() {                                             # SERVICE ALLOWED DENIED
  wait_for 15 is_denied "$3" "$1"
  assert_allowed 1 "$2" tcp "$(at "$1")" 80
  assert_denied 1 "$3" tcp "$(at "$1")" 80
}
is_replaced() { runs "$1" && [[ $(task_container 2 "$1") != "$2" ]]; } # SERVICE OLD
replace_task() {
  local old
  old=$(task_container 2 "$1")
  d 2 kill "$old" >/dev/null
  wait_for 60 is_replaced "$1" "$old"
}

# Opens a connection that sends whatever is appended to $WORK/NAME.in, and stores what it receives.
session() { # NAME N CONTAINER SOCAT-ADDRESS
  : >"$WORK/$1.in"
  (inside "$2" "$3" socat "OPEN:$WORK/$1.in,ignoreeof!!CREATE:$WORK/$1.out" "$4" 2>/dev/null || true; touch "$WORK/$1.ended") &
}
carries() { # FROM TO WORD
  echo "$3" >>"$WORK/$1.in"
  wait_for 15 grep -q "$3" "$WORK/$2.out"
}

swarm_up 2
network 1 web --attachable
for name in api job; do run 1 $name web; done
echo_service db
wait_for 60 runs db
task=$(task_container 2 db)
assert_allowed 1 job tcp "$(at db)" 80

scenario 'the first label ends the unlisted connections, and no others'
for name in api job; do
  session $name 1 $name "TCP:$(at db):80"
  carries $name $name before
done
session feed 1 job TCP-LISTEN:7000
session subscriber 2 "$task" "TCP:$(address 1 job web):7000,retry=50,interval=0.2"
carries feed subscriber before
allow db api:80
admits_only db api job
wait_for 15 test -e "$WORK/job.ended"
carries api api after
carries feed subscriber after

scenario 'a grant and a revocation'
allow db 'api:80, job:80'
assert_allowed 1 job tcp "$(at db)" 80
carries api api granted
allow db job:80
admits_only db job api
wait_for 15 test -e "$WORK/api.ended"
assert_eq "$(task_container 2 db)" "$task" 'the task'

scenario 'audit mode, and a rollback'
update db --label-add works.weave.audit=true
assert_allowed 1 api tcp "$(at db)" 80
d 1 service rollback -d db >/dev/null
admits_only db job api

scenario 'a malformed change keeps the policy, also for a later task'
allow db api:http
wait_for 10 has_warning 1 policy-labels 'service db'
wait_for 10 status_shows 2 'service db'
assert_exit 1 'service db' weave 2 status --check
admits_only db job api
replace_task db
admits_only db job api
allow db api:80
admits_only db api job
wait_for 10 has_no_warning 1 policy-labels

scenario 'a service that has had no valid label admits nobody'
echo_service typo --label "$ALLOW=api:http"
wait_for 60 runs typo
assert_denied 1 api tcp "$(at typo)" 80
d 1 service rm typo >/dev/null

scenario 'the labels of the service and the container add up, and can be removed'
echo_service both --label "$ALLOW=api:80" --container-label "$ALLOW=job:80"
wait_for 60 runs both
for name in api job; do assert_allowed 1 $name tcp "$(at both)" 80; done
update both --label-rm "$ALLOW"
admits_only both job api
d 1 service rm both >/dev/null

scenario 'any other key is an outage at once'
update db --label-add works.weave.egress=none
wait_for 10 has_warning 1 label-unknown 'service db'
assert_exit 1 'service db' weave 1 status --check
update db --label-rm works.weave.egress

scenario "another driver's network stops a new service, but not one that has been open"
d 1 network create -d overlay side >/dev/null
echo_service refused --network side --restart-condition none --label "$ALLOW=api:80"
has_task_error() { d 1 service ps --no-trunc "$1" | matches -F "$2"; } # SERVICE TEXT
wait_for 60 has_task_error refused 'overlay network side'
echo_service kept --network side
wait_for 60 runs kept
allow kept api:80
wait_for 15 has_warning 2 policy-gap 'overlay network side'
replace_task kept
d 1 service rm refused kept >/dev/null

scenario 'a node keeps the latest policy without a manager and without its runtime files'
run 2 near web
allow db near:80
assert_allowed 2 near tcp "$(at db)" 80
wait_for 10 on 2 grep -q near:80 /var/lib/weave/service-policies.json
d 1 plugin disable -f "$PLUGIN" >/dev/null
d 2 plugin disable -f "$PLUGIN" >/dev/null
on 2 sh -c 'rm -r /run/weave/peer-records /run/weave/workload-labels.json'
d 2 plugin enable "$PLUGIN" >/dev/null
assert_allowed 2 near tcp "$(at db)" 80
stays 3 echoes 2 near tcp "$(at db)" 80
d 1 plugin enable "$PLUGIN" >/dev/null
assert_denied 1 api tcp "$(at db)" 80
