#!/usr/bin/env bash
# The proxy changes only a container's network configuration. Containers can resolve their own
# address, even as non-root users. Addresses are reused, and no container starts partially attached
# while the daemon is down.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

# This core case also covers the oldest engine.
prefer_engine 20.10
lab_up 1
launch 1 --ipalloc-range 10.32.0.0/28 >/dev/null
wait_for 15 has_weave_network 1
wait_for 5 p 1 version

scenario 'command, arguments, mounts and image are the same with and without the proxy'
made() { # WHERE(p|d) ARGS...
  "$1" 1 create --name made "${@:2}" >/dev/null
  d 1 inspect -f '{{.Path}} {{.Args}} {{.Config.Entrypoint}} {{.Config.Cmd}} {{.Mounts}} {{.HostConfig.Binds}} {{.Config.User}} {{.Config.Env}} {{.HostConfig.RestartPolicy}}' made
  d 1 commit made made >/dev/null
  d 1 image inspect -f '{{.Config.Entrypoint}} {{.Config.Cmd}}' made
  d 1 rm -f made >/dev/null
  d 1 rmi -f made >/dev/null
}
alike() { assert_eq "$(made p "$@")" "$(made d "$@")" "$*"; }
alike lab
alike lab sh -c 'echo "$1"' x
alike --entrypoint /bin/sh lab
alike --entrypoint '' lab sh
alike --entrypoint sh -u 1000 -e A=b -v /tmp:/there:ro --restart on-failure:3 lab -c true
printf 'FROM lab\nENTRYPOINT ["sh", "-c"]\nCMD ["exit 9"]\n' | d 1 build -q -t entry - >/dev/null
alike entry
alike entry 'exit 8'
alike --entrypoint true entry
code=0
p 1 run --rm entry || code=$?
assert_eq "$code" 9 'exit code of the entry point'
assert_refused 'nonsense' p 1 run --rm lab /nonsense
assert_refused 'No such image' p 1 create --pull never nobody

scenario "the container's address is in /etc/hosts"
p 1 run -d --name hosts -u 1000 lab >/dev/null
assert_eq "$(d 1 exec hosts getent ahostsv4 hosts.weave.local | awk '$2 == "STREAM" {print $1}')" "$(address 1 hosts weave)"
assert_contains "$(d 1 exec hosts cat /etc/hosts)" "$(address 1 hosts weave)"
p 1 rm -f hosts >/dev/null

scenario 'a chunked request with unknown fields and no API version'
id=$(echo '{"Image": "lab", "Unknown": {"deep": [1, null]}, "hostconfig": null}' |
  on 1 curl -sf --unix-socket /run/weave/weave.sock -H 'Content-Type: application/json' -H 'Transfer-Encoding: chunked' \
    -d @- http://d/containers/create | jq -r .Id)
assert_eq "$(d 1 inspect -f '{{.HostConfig.NetworkMode}}' "$id")" weave

scenario 'the engine validates start bodies, so responses match with and without the proxy'
answer() { # SOCKET BODY
  on 1 curl -s -o - -w ' %{http_code}' --unix-socket "$1" -H 'Content-Type: application/json' -d "$2" "http://d/containers/$id/start"
  d 1 stop -t 0 "$id" >/dev/null
}
for body in '' '{}' 'null' '{"HostConfig": null}' '{"HostConfig": {}}' '{"HostConfig": {"NetworkMode": "host"}}' '{"Nested": {"HostConfig": {"NetworkMode": "container:x"}}}' '{'; do
  assert_eq "$(answer /run/weave/weave.sock "$body")" "$(answer /run/docker.sock "$body")" "start with $body"
  assert_eq "$(d 1 inspect -f '{{.HostConfig.NetworkMode}}' "$id")" weave
done
d 1 rm -f "$id" >/dev/null

scenario 'fourteen addresses for fifty containers, ten at a time'
for ((round = 1; round <= 5; round++)); do
  pids=()
  for ((number = 1; number <= 10; number++)); do
    p 1 run --rm lab true &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid"; done
done
p 1 run -d --name stays --restart always lab >/dev/null
address 1 stays weave >/dev/null

scenario 'while the daemon is down'
weave 1 stop >/dev/null
assert_refused 'connect' p 1 run --rm lab true
assert_refused 'weave' d 1 restart -t 0 stays
assert_eq "$(d 1 inspect -f '{{.State.Running}}' stays)" false
launch 1 --ipalloc-range 10.32.0.0/28 >/dev/null
wait_for 15 p 1 version
wait_for 15 d 1 start stays
assert_contains "$(address 1 stays weave)" 10.32.0.
wait_for 5 running 1 stays

scenario "without weaveDNS, containers keep Docker's DNS configuration"
weave 1 stop >/dev/null
launch 1 --ipalloc-range 10.32.0.0/28 --without-dns >/dev/null
wait_for 15 p 1 version
p 1 run -d --name nameless lab >/dev/null
# Docker 29 and later clients omit empty lists.
assert_eq "$(d 1 inspect nameless | jq -c '.[0].HostConfig | [.NetworkMode, .Dns // [], .DnsSearch // []]')" '["weave",[],[]]'
assert_omits 'weave.local$' d 1 exec nameless hostname -f
launch_down
