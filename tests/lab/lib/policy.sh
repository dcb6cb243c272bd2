# Helpers for the network policy cases. Source after hosts.sh.
# shellcheck shell=bash
. "$LIB/launch.sh"
. "$LIB/services.sh"

ALLOW=works.weave.allow

# Starts a container that echoes on TCP and UDP ports 80 and 81, over IPv4 and IPv6.
server() { # N NAME NETWORK [ARGS...]
  d "$1" run -d --init --name "$2" --network "$3" "${@:4}" lab sh -c '
    for port in 80 81; do
      /usr/bin/socat -b 9000 TCP6-LISTEN:$port,fork,reuseaddr PIPE &
      /usr/bin/socat -b 9000 UDP6-RECVFROM:$port,fork PIPE &
    done; wait' >/dev/null
  wait_for 5 is_listening "$1" "$2"
}
is_listening() { [[ $(inside "$1" "$2" ss -Hltun '( sport = 80 or sport = 81 )' | wc -l) == 4 ]]; }

# Prints the flags that make a container a service of a Compose project.
member_of() { echo "--label com.docker.compose.project=${1%/*} --label com.docker.compose.service=${1#*/}"; } # PROJECT/SERVICE

# Sends SIZE bytes to an echo server. Exits with 0 if they come back, and with 3 on a timeout.
echoes() { # N CONTAINER tcp|udp ADDRESS PORT [SIZE [SOURCE]]
  inside "$1" "$2" python3 -S "$CLIENTS/echo.py" "${@:3}"
}

# In a case that sets COMPARE_TRACE, checks that `weave trace` exits with CODE for the same connection.
# A trace cannot choose its source address.
assert_trace_agrees() { # CODE, and then as for echoes
  [[ -v COMPARE_TRACE && -z ${8:-} ]] || return 0
  local to=$5
  [[ $to != *:* ]] || to=[$to]
  wait_for 15 trace_exits_with "$1" "$2" "$3" "$to:$6/$4"
}
trace_exits_with() { # CODE N FROM TO
  local code=0
  weave "$2" trace "$3" "$4" || code=$?
  ((code == $1))
}

assert_allowed() { # as for echoes
  wait_for 15 echoes "$@"
  assert_trace_agrees 0 "$@"
}

assert_allowed_again() { TIMEOUT=5 recovers 15 echoes "$@"; } # as for echoes

# A refusal or a missing route would mean that the test is wrong, so these insist on a timeout.
assert_denied() { # as for echoes
  assert_times_out echoes "$@"
  assert_trace_agrees 4 "$@"
}
assert_times_out() { # CMD... that runs clients/echo.py
  local code=0
  "$@" || code=$?
  assert_eq $code 3 "exit code of the denied connection $*"
}

has_no_policy_table() { omits weave-policy on "$1" ip netns exec weave nft list tables; } # N

# Unlike `weave flows`, this makes no further container count its flows.
recorded_flows() { on "$1" curl -sf --max-time 60 http://127.0.0.1:6782/status/flows; } # N
has_flow() { recorded_flows "$1" | tr -s ' ' | matches -F "$2 "; } # N 'FROM TO PORT VERDICT'

has_violations() { # N REASON
  on "$1" curl -sf http://127.0.0.1:6782/metrics | matches -E "^weave_policy_violations_total.*reason=\"$2\"} [1-9]"
}

spoofed_packets() { # N
  on "$1" curl -sf http://127.0.0.1:6782/metrics | grep '^weave_policy_violations_total.*"spoofed"'
}

# ---- the example ---------------------------------------------------------------------------------

# Runs a command of examples/README.md. Debian's Compose 1.29 cannot recreate containers on later
# engines, and the current one does not support 20.10.
typed_in_examples() { # N COMMAND
  local compose=/opt/weave-net-tools/conda/bin/docker-compose
  [[ $(d "$1" version -f '{{.Server.Version}}') != 20.* ]] || compose=docker-compose
  local command=${2/docker compose/$compose}
  on "$1" env IMAGE=alpine bash -c "cd '$WORK/examples'; PATH='$BUNDLE/rootfs':\$PATH; $command"
}

# The labels that `weave policy suggest shop` must arrive at.
has_suggestion() { # N [deploy:]
  [[ $(weave "$1" policy suggest shop | grep -v '#' | tr -d ' \n') == \
    "services:api:${2:-}labels:$ALLOW:\"web:8080\"db:${2:-}labels:$ALLOW:\"api:5432\"web:${2:-}labels:$ALLOW:\"none\"" ]]
}

# Checks the shop under enforcement, given the host of its web tier.
assert_shop_is_protected() { # N
  wait_for 30 weave "$1" trace shop/web api:8080
  wait_for 30 shop_works "$1"
  assert_exit 4 'denied: nothing in the label `api:5432` matches 5432/tcp from shop/web' weave "$1" trace web shop/db:5432
  assert_exit 4 'no response' weave "$1" trace web api:8081
  assert_refused 'timed out' d "$1" exec "$(d "$1" ps -q -f name=shop.web)" /usr/bin/socat - TCP:db:5432,connect-timeout=1
  assert_contains "$(weave "$1" flows --denied | tr -s ' ')" 'shop/web shop/db 5432/tcp denied'
  wait_for 30 has_no_audited_flows "$1"
}
has_no_audited_flows() { omits audited recorded_flows "$1"; } # N
shop_works() { d "$1" exec "$(d "$1" ps -q -f name=shop.web)" cat /tmp/index.html | matches 'Hello from db'; } # N
