#!/usr/bin/env bash
# Everyday operations on 24 hosts. Only 13 form a full mesh, so most pairs have no session until
# their containers talk to each other.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

hosts=$(seq 24)
without() { grep -vxE "$1" <<<"$hosts"; } # PATTERN

# Runs a command with the number of each host, four at a time.
each() { # CMD...
  local number job jobs=()
  for number in $hosts; do
    "$@" "$number" &
    jobs+=($!)
    ((${#jobs[@]} < 4)) || { wait "${jobs[0]}" || return; jobs=("${jobs[@]:1}"); }
  done
  for job in "${jobs[@]}"; do wait "$job" || return; done
}

launch_host() { WEAVE_PASSWORD=a-long-enough-password weave "$1" launch --publish-ports 8080 $UNDERLAY.1; } # N
serve() { # N NAME [ARGS...]
  d "$1" run -d --name "$2" --network weave "${@:3}" lab socat TCP-LISTEN:80,fork,reuseaddr "EXEC:echo $2"
}
serve_own() { serve "$1" "c$1"; } # N

# Prints the containers that the one on host N cannot reach by name.
unreachable_from() { # N
  d "$1" exec "c$1" sh -c 'for to; do
    [ "$(socat -T5 - "TCP4:c$to:80,connect-timeout=5" </dev/null 2>&1)" = "c$to" ] || echo "c$0 to c$to"
  done' "$1" $hosts
}
assert_all_reach_all() { wait_for 60 prints '' each unreachable_from; }

has_open_port() { prints web on 1 socat -T5 - "TCP:$UNDERLAY.$1:8080,connect-timeout=5" </dev/null; } # N
is_healthy() { weave "$1" status --check; } # N

scenario 'launch, and containers on every host'
lab_up 24
launch_host 1
hosts=$(without 1) each launch_host
each serve_own
assert_all_reach_all
wait_for 30 each is_healthy

scenario 'a port is published on every host'
serve 2 web --label works.weave.publish=8080:80
wait_for 30 each has_open_port

scenario 'the password changes'
weave 3 password --change --yes
assert_all_reach_all

scenario 'four hosts fail, with the one that all were launched with'
for number in 1 5 9 13; do lab poweroff $number; done
hosts=$(without '1|5|9|13')
assert_all_reach_all
wait_for 60 status_shows 2 host13

scenario 'two of them are removed'
weave 2 remove --yes host5 host9
assert_all_reach_all

scenario 'the others return, having missed the new password'
for number in 1 13 5 9; do lab poweron $number; done
for number in 1 13; do wait_for 60 d $number start c$number; done
hosts+=$'\n1\n13'
assert_all_reach_all
wait_for 60 status_shows 5 'this host was removed from the mesh'
wait_for 60 each is_healthy

launch_down
