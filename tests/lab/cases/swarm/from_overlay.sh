#!/usr/bin/env bash
# A stack follows docs/guides/from-overlay.md to Weave Net and back, while it serves requests.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
. "$LIB/readme.sh"
document=$REPO/docs/guides/from-overlay.md readme_runner=typed_in_examples
template=image

stack=$WORK/examples/stack.yaml
calls=$WORK/calls

# Prints a service that responds on port 80, and keeps calling another by name.
stack_service() { # NAME CALLEE DEPLOY [FIELD]
  cat <<YAML
  $1:
    image: lab
    command: [sh, -c, 'sh /calls/call $1 $2 & exec answer 3']
    volumes: ['$calls:/calls']
    healthcheck: {test: 'socat -u OPEN:/dev/null TCP:127.0.0.1:80', interval: 3s}
    deploy: {endpoint_mode: dnsrr, $3}
    ${4:-}
YAML
}

write_stack() {
  local rolling='replicas: 2, update_config: {order: start-first}'
  {
    printf 'version: "3.8"\nservices:\n'
    stack_service proxy web 'mode: global' 'ports: [{target: 80, published: 8080, mode: host}]'
    stack_service web api "$rolling"
    stack_service api db "$rolling"
    stack_service db '' 'replicas: 1'
  } >"$stack"
}

# Runs the manager's commands of a section that match PATTERN, as if all were typed in one shell.
follow() { # HEADING [PATTERN]
  local command
  while read -r command; do
    echo "manager# $command"
    if [[ $command == old=* ]]; then
      variables=$command
    else
      typed_in_examples 1 "set -e; $variables; $command" </dev/null >/dev/null || fail "manager# $command"
    fi
  done < <(readme_commands "$1" | cut -f2 | grep -e "${2:-.}")
}

is_serving() {
  local name number
  for name in proxy web api; do
    has_running_tasks shop_$name 2 && [[ $(tail -n 10 "$calls/$name" | grep -c ^ok) == 10 ]] || return
  done
  for number in 1 2; do on 1 socat -u "TCP:$UNDERLAY.$number:8080,connect-timeout=5" - | matches . || return; done
  omits updating d 1 service inspect -f '{{json .UpdateStatus}}' shop_{proxy,web,api,db}
}

# Counts the tasks that an Engine has registered twice. Engine 28 occasionally does that instead of
# withdrawing the name of a stopping task, also on an overlay, so that a call fails as the task exits.
stale_names() { { lab log 1; lab log 2; } | awk '/addServiceBinding .* transient state ok:false/ {count++} END {print count + 0}'; }

replaced_tasks() { d 1 stack ps -f desired-state=shutdown --format '{{.CurrentState}}' shop; }

assert_moved_to() { # NETWORK
  local name number failures
  recovers 120 is_serving
  wait_for 20 omits Running replaced_tasks
  for number in 1 2; do assert_eq "$(d $number ps --format '{{.Networks}}' | sort -u)" "$1" "the networks on host $number"; done

  for name in proxy web api; do
    echo "figure: to $1: $(awk '!/^ok/ {failed++} END {print failed + 0, "of", NR}' "$calls/$name") calls of $name failed"
  done
  # Only the database's clients may notice, while it restarts.
  assert_omits getaddrinfo cat "$calls"/{proxy,web}
  failures=$(awk '!/^ok/' "$calls"/{proxy,web} | wc -l)
  ((failures <= $(stale_names))) || fail "$failures calls have failed: $(grep -v ^ok "$calls"/{proxy,web})"
  truncate -s 0 "$calls"/{proxy,web,api}
}

mkdir -p "$WORK/examples" "$calls"
cat >"$calls/call" <<'SH'
while [ -n "$2" ] && sleep 0.5; do
  if reply=$(socat -T10 -u "TCP4:$2:80,connect-timeout=10" - 2>&1) && [ -n "$reply" ]; then echo ok; else echo "failed on $HOSTNAME: $reply"; fi >>"/calls/$1"
done
SH

lab_up 2
swarm_make 2
write_stack
typed_in_examples 1 'docker stack deploy -c stack.yaml shop'
recovers 60 is_serving
truncate -s 0 "$calls"/{proxy,web,api}

scenario 'to Weave Net'
readme_follow 'Create the network'
for number in 1 2; do wait_for 40 plugin_known_to_swarm $number; done
variables=:
follow 'Move the services'
sed -n '/^```yaml/,/^```$/{/^```/!p}' "$document" >>"$stack"
follow 'Update the stack file'
assert_moved_to shop-weave

scenario 'back to the overlay'
follow 'Return to the overlay'
follow 'Move the services' '^for '
write_stack
follow 'Update the stack file'
assert_moved_to shop_default

scenario 'the overlay belongs to the stack again, and Weave Net can be removed'
assert_contains "$(d 1 stack rm shop 2>&1)" 'Removing network shop_default'
for number in 1 2; do wait_for 30 prints '' d $number ps -q; done
for number in 2 1; do typed_in_examples $number 'weave reset --yes'; done
