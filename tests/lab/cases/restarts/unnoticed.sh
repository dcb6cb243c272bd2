#!/usr/bin/env bash
# No request to a real nginx fails during a rolling upgrade of three encrypted hosts, a change of
# their password and a crash of each daemon. The clients resolve the name for each request.
# FROM_BINARY selects the version from which to upgrade.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/nginx.sh"
. "$LIB/publish.sh"
template=image

stop=$WORK/stop next=$WORK/next pids=() logs=()
rm -f "$stop"

start_client() { # NAME MODE HOST WHERE...
  logs+=("$WORK/$1.requests")
  : >"${logs[-1]}"
  "${@:4}" /usr/bin/python3 -SI "$CLIENTS/steady.py" "$stop" "$2" "$3" >>"${logs[-1]}" 2>&1 &
  pids+=($!)
}

# Runs a command with the network and the resolver configuration of a container.
resolving_in() { # N CONTAINER CMD...
  inside "$1" "$2" unshare -m sh -c 'mount --bind "$0" /etc/resolv.conf && exec "$@"' \
    "$(d "$1" inspect -f '{{.ResolvConfPath}}' "$2")" "${@:3}"
}

has_lines() { (($(wc -l <"$1") >= $2)); } # FILE COUNT

# Waits until every client has made further requests, and asserts that none has failed.
assert_unnoticed() { # WHAT
  local log
  mesh_ready 3
  for log in "${logs[@]}"; do wait_for 30 has_lines "$log" $(($(wc -l <"$log") + 10)); done
  if grep -vx ok "${logs[@]}"; then fail "requests failed during $1"; fi
}

PROGRAM=${FROM_BINARY:-} launch_up 3 --password=first-password --publish-ports 80
outside_up
for number in 1 2 3; do nginx_image $number; done
d 1 run -d --name web1 --network weave nginx:alpine >/dev/null
d 2 run -d --name web2 --network weave nginx:alpine >/dev/null
d 3 run -d --name web3 --network weave --label $PUBLISH=80 nginx:alpine >/dev/null
run 1 client weave
for number in 1 2 3; do
  wait_for 20 resolving_in 1 client curl -4sf --noproxy '*' --max-time 5 http://web$number
  start_client web$number http web$number resolving_in 1 client
done
wait_for 20 outside curl -sf --noproxy '*' --max-time 5 http://$UNDERLAY.1
start_client published http $UNDERLAY.1 outside
start_client session session $UNDERLAY.1 outside
assert_unnoticed 'the start'

other_build "$next"
for number in 1 2 3; do
  PROGRAM=$next launch $number >/dev/null
  runs_program $number "$next" || fail "host$number does not run the new version"
  assert_unnoticed "the upgrade of host$number"
done

weave 1 password --change --stdin --yes <<<second-password >/dev/null
assert_unnoticed 'the change of the password'
for number in 1 2 3; do
  WEAVE_PASSWORD=second-password PROGRAM=$next launch $number >/dev/null 2>&1
  assert_unnoticed "the launch of host$number with the new password"
done

for number in 1 2 3; do
  kill_daemon $number
  assert_unnoticed "the crash of host$number"
done

touch "$stop"
wait "${pids[@]}"
if grep -vx ok "${logs[@]}"; then fail 'requests failed at the end'; fi
echo "$(cat "${logs[@]}" | wc -l) requests, and none failed"
rm "$next"
launch_down
