#!/usr/bin/env bash
# Compares how long connections last with -p and with the label: TCP and UDP, whichever side has sent
# first, through ill health, a graceful stop and a restart. All clients use host 1, and `remote` runs
# on host 2.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

launch_up 2 --publish-ports 5030-5031,5030-5031/udp
outside_up
local_network 2 web 10.40
serve outside 7000 outside

names=(docker local remote)
declare -A host=([docker]=1 [local]=1 [remote]=2) port=([docker]=5010 [local]=5020 [remote]=5030)
# The first process of a container ignores the signals that it does not handle.
start() { # NAME ARGS...
  d "${host[$1]}" run -d --name "$1" --health-cmd 'test ! -e /sick' --health-interval 1s --health-retries 1 \
    --stop-timeout 600 "${@:2}" lab sleep 3000 >/dev/null
}
start docker -p 5010:5010 -p 5010-5011:5010-5011/udp
start local --network web --label "$PUBLISH=5020, 5020/udp, 5021/udp"
start remote --network web --label "$PUBLISH=5030, 5030/udp, 5031/udp"

for_all() { local name; for name in "${names[@]}"; do "$1" "$name" "${@:2}"; done; } # FUNCTION ARGS...
within_container() { inside "${host[$1]}" "$@"; } # NAME CMD...
docker_of() { d "${host[$1]}" "${@:2}" "$1" >/dev/null; } # NAME ARGS...
in_shell() { d "${host[$1]}" exec "$1" sh -c "$2"; } # NAME SCRIPT
listen() { # NAME
  serve "$1" "${port[$1]}" within_container "$1"
  serve "$1" $((port[$1] + 1)) within_container "$1"
}
has_readiness() { # 0|1
  lists_port 1 "5020/tcp local $1/1 host1" && lists_port 1 "5030/tcp remote $1/1 host1 host2"
}

log() { echo "$WORK/$1.$2"; } # NAME FLOW
open_flows() { # NAME
  local first=${port[$1]} second=$((port[$1] + 1)) protocol
  for protocol in tcp udp; do
    probe outside "exchange $protocol $UNDERLAY.1 $first" >"$(log "$1" $protocol-in)" &
    probe within_container "$1" "exchange $protocol $CLIENT 7000" >"$(log "$1" $protocol-out)" &
  done
  # As between two sites with WireGuard, the peer's datagrams are replies to the container's first.
  probe within_container "$1" "udp $CLIENT $second source=$second" >/dev/null
  probe outside "exchange udp $UNDERLAY.${host[$1]} $second source=$second" >"$(log "$1" udp-peer)" &
}
has_lines() { (($(wc -l <"$1") >= $2)); } # FILE COUNT
assert_alive() { # NAME FLOW...
  local flow file
  for flow in "${@:2}"; do
    file=$(log "$1" "$flow")
    wait_for 5 has_lines "$file" $(($(wc -l <"$file") + 2))
  done
}
all_flows=(tcp-in tcp-out udp-in udp-out udp-peer)

wait_for 10 has_readiness 1
for_all listen
for_all open_flows
for_all assert_alive "${all_flows[@]}"

scenario 'ill health'
for_all in_shell 'touch /sick'
wait_for 10 has_readiness 0
for_all assert_alive "${all_flows[@]}"
for_all in_shell 'rm /sick'
wait_for 10 has_readiness 1
for_all assert_alive "${all_flows[@]}"

scenario 'a graceful stop'
for_all docker_of kill -s TERM
wait_for 10 has_readiness 0
for_all assert_alive "${all_flows[@]}"

scenario 'a restart ends TCP connections, and UDP flows reach the new process before it is healthy'
for_all in_shell 'touch /sick'
# The servers outlive their containers, as if their last segments had been lost. Older Engines leave
# the clients of -p waiting then.
for_all docker_of kill
for name in local remote; do wait_for 10 grep -qE 'reset|pipe' "$(log $name tcp-in)"; done
for number in 1 2; do on $number pkill -f 'published.py (serve|exchange)'; done
for_all docker_of start
for_all listen
for_all assert_alive udp-in udp-peer
wait_for 5 has_readiness 0

scenario "the host's timeouts apply"
on 1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout_stream=3600
wait_for 5 prints 3600 on 1 ip netns exec weave-gw2 sysctl -n net.netfilter.nf_conntrack_udp_timeout_stream

for number in 1 2; do on $number pkill -f 'published.py serve'; done
outside_down
for number in 1 2; do clean_host $number; done
launch_down
