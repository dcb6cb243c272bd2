# Helpers for the cases of fixed addresses. Source after hosts.sh.
# shellcheck shell=bash
. "$LIB/policy.sh"
. "$LIB/readme.sh"
# shellcheck disable=SC2034 # readme.sh reads them.
document=$REPO/examples/README.md readme_runner=typed_in_examples

FIXED=works.weave.fixed-ip

# Starts a swarm with the network `fixed` of the examples, and a task of `probe` on each host. That
# also keeps a node from deleting the network while a task starts, which Engine 28 mishandles.
fixed_up() { # N
  cp -rT "$REPO/examples" "$WORK/examples"
  swarm_up "$1"
  readme_follow 'Give swarm services fixed addresses'
  d 1 service create -d --no-resolve-image --name probe --network fixed --mode global --endpoint-mode dnsrr lab >/dev/null
  wait_for 60 has_running_tasks probe "$1"
}

# Creates a service with the label, whose tasks respond as in vip_service.
fixed_service() { # NAME VALUE [ARGS...]
  linger=0 vip_service "$1" "${net:-fixed}" "${replicas:-1}" --container-label "$FIXED=$2" --restart-delay 3s "${@:3}"
}

# Replaces a service's task with one on host N.
move() { # SERVICE N [ARGS...]
  local old flags=()
  for old in $(d 1 service inspect -f '{{range .Spec.TaskTemplate.Placement.Constraints}}{{.}} {{end}}' "$1"); do
    [[ $old == "node.hostname==host$2" ]] || flags+=(--constraint-rm "$old")
  done
  d 1 service update -d --force --no-resolve-image "${flags[@]}" --constraint-add "node.hostname==host$2" "${@:3}" "$1" >/dev/null
}

runs_on() { [[ -n $(task_container "$1" "$2") ]]; } # N SERVICE
is_gone_from() { prints '' task_container "$1" "$2"; } # N SERVICE
in_task() { d "$1" exec "$(task_container "$1" "$2")" "${@:3}"; } # N SERVICE CMD...

# Succeeds if a task of the service has failed with an error that matches `NODE ERROR`.
has_error() { d 1 service ps --no-trunc --format '{{.Node}} {{.Error}}' "$1" | matches -E -- "$2"; } # SERVICE PATTERN

# Succeeds if the address leads from the probe on host N to the service's task on host M.
leads_to() { # N ADDRESS M SERVICE
  local task
  task=$(task_container "$3" "$4")
  [[ -n $task ]] && inside "$1" "$(task_container "$1" probe)" python3 -S -c '
import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.settimeout(5)
server.sendto(b"?", (sys.argv[1], 80))
print(server.recv(100).decode())' "$2" | matches "^$task "
}

# Derives an image on all hosts from the test image and programs of this machine.
image_with() { # TAG NAME=PROGRAM...
  local root=$WORK/programs entry program number
  rm -rf "$root"
  for entry in "${@:2}"; do
    program=$(type -P "${entry#*=}") || fail "${entry#*=} is missing on this machine: run 'make test-deps'"
    install -D "$program" "$root/usr/bin/${entry%=*}"
    ldd "$program" | grep -o '/[^ ]*' | xargs cp --parents -L -t "$root"
  done
  for number in $(host_numbers); do
    d "$number" create --name base lab >/dev/null
    tar -C "$root" -c . | d "$number" cp - base:/
    d "$number" commit base "$1" >/dev/null
    d "$number" rm base >/dev/null
  done
  rm -rf "$root"
}
