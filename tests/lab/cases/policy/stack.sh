#!/usr/bin/env bash
# Takes the shop in examples/ from audit to enforcement in a swarm, through virtual IPs.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
export COMPARE_TRACE=1
. "$LIB/readme.sh"
document=$REPO/examples/README.md readme_runner=typed_in_examples

is_enforced() {
  [[ $(for number in 1 2; do value $number '{{range .policy.protected}}{{.mode}} {{end}}'; done | xargs) == 'enforce enforce enforce' ]]
}
runs_task() { [[ -n $(task_container "$1" "$2") ]]; } # N SERVICE
web_host() { if runs_task 1 shop_web; then echo 1; else runs_task 2 shop_web && echo 2; fi; }

cp -rT "$REPO/examples" "$WORK/examples"
swarm_up 2
for number in 1 2; do readme_prepare $number; done
readme_follow 'Audit in a swarm'
wait_for 60 has_suggestion 1 deploy:

# A node deletes the network with its last task. Swarm then retries a start that was under way, and
# Engine 28 can leave that container running without a sandbox.
d 1 service create -d --no-resolve-image --name anchor --network shop_default --mode global lab >/dev/null
for number in 1 2; do wait_for 60 runs_task $number anchor; done
readme_follow 'Enforce in a swarm'
wait_for 60 is_enforced
wait_for 30 web_host
assert_shop_is_protected "$(web_host)"
assert_exit 0 'is the virtual IP of shop_api' weave "$(web_host)" trace web api:8080

# These reports have services, policies, violations and flows.
for number in 1 2; do assert_report_matches_schema $number; done

# The network's option applies on all nodes.
network 1 public -o "$ALLOW=proxy:80"
vip_service backend public 2
for name in proxy intruder; do service $name public 1 --constraint node.hostname==host2; done
wait_for 60 has_ready_tasks 2 backend 2
wait_for 10 weave 2 trace proxy backend:80
assert_exit 4 'nothing in the network option `proxy:80` matches' weave 2 trace intruder backend:80
wait_for 20 eval '[[ $(weave 2 trace intruder backend:80 || true) == *"no response, as expected"* ]]'
assert_denied 2 "$(task_container 2 intruder)" tcp "$(vip backend)" 80

# Outbound policy on the service would leave its tasks unrestricted, so even a worker refuses them.
d 1 service create -d --no-resolve-image --name misplaced --network public --restart-condition none \
  --constraint node.role==worker --label works.weave.egress=none lab >/dev/null
has_task_error() { d 1 service ps --no-trunc "$1" | matches -F "$2"; } # SERVICE TEXT
wait_for 60 has_task_error misplaced 'the label works.weave.egress has no effect on service misplaced; set'
wait_for 5 has_warning 1 label-unknown 'has no effect on service misplaced'

# A swarm creates a network whatever its options are, so the mistake must show elsewhere.
network 1 mistyped -o works.weave.alow=none
wait_for 10 has_warning 1 network-invalid 'no container can join network mistyped'
d 1 service create -d --no-resolve-image --name refused --network mistyped --restart-condition none lab >/dev/null
wait_for 60 has_task_error refused "did you mean $ALLOW?"
