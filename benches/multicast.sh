#!/usr/bin/env bash
# Measures the packets that one host sends for a multicast datagram or an ARP request, and the
# highest multicast rate without loss, on networks of 2 and of 20 hosts, over VXLAN and the tunnel.
# usage: multicast.sh BINARY...   (as root; under two minutes per binary; HOSTS=20 sets the size)
# Each daemon runs in its own network namespace, and curl makes Docker's calls.
set -euo pipefail
(($# > 0)) || { sed -n '2,5s/^# //p' "$0" >&2; exit 2; }
if (($# > 1)); then
  for binary; do "$0" "$binary"; done
  exit
fi
binary=$(realpath "$1") hosts=${HOSTS:-20} work=$(mktemp -d) name=multicast-$$ pids=()
traffic=$(dirname "$0")/lib/multicast.py
transports=(vxlan tunnel)

clean() {
  set +e
  ((${#pids[@]} == 0)) || kill "${pids[@]}"
  wait
  umount -l "$work"/*/run/netns/weave
  ip netns list | grep -o "^$name-[a-z0-9]*" | xargs -r -n 1 ip netns del
  rm -rf "$work"
} 2>/dev/null
trap clean EXIT

at() { ip netns exec "$name-$1" "${@:2}"; } # NAMESPACE CMD...
call() { # HOST METHOD FIELDS
  curl -sf --retry 30 --retry-delay 1 --retry-all-errors --unix-socket "$work/$1/run/docker/plugins/weave.sock" \
    -d "{$3}" "http://plugin/NetworkDriver.$2"
}
retry() { # CMD...
  local end=$((SECONDS + 60))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < end)) || { echo "multicast.sh: timed out: $*" >&2; exit 1; }
    sleep 0.2
  done
}

# The underlay is trusted, so only the network with the option `encrypted` uses the tunnel.
start_daemon() { # HOST
  ip netns add "$name-h$1"
  ip -n "$name-switch" link add "port$1" up master switch type veth peer name eth0 netns "$name-h$1"
  printf '%s\n' 'link set lo up' "addr add 10.99.0.$1/16 dev eth0" 'link set eth0 up' | ip -n "$name-h$1" -batch -
  mkdir -p "$work/$1"/{run/docker/plugins,var/lib}
  ip netns exec "$name-h$1" env -i WEAVE_PASSWORD=measurement WEAVE_TRUSTED_SUBNETS=10.99.0.0/16 "WEAVE_HOST_ROOT=$work/$1" \
    "$binary" daemon --no-dns --proxy=false --nickname "h$1" 10.99.0.1 >"$work/$1.log" 2>&1 &
  pids+=($!)
}

start_container() { # HOST NETWORK: the namespace is named after the transport and the host
  local network ids link options='' container=$name-${transports[$2]}$1 ipv4=10.4$2.0.$1/16 ipv6=fd00:4$2::$1/64
  network="\"NetworkID\":\"network$2\"" ids="$network,\"EndpointID\":\"e$2x$1\""
  [[ ${transports[$2]} == vxlan ]] || options='"encrypted":""'
  call "$1" CreateNetwork "$network,\"Options\":{\"com.docker.network.generic\":{$options}},
    \"IPv4Data\":[{\"Pool\":\"10.4$2.0.0/16\"}],\"IPv6Data\":[{\"Pool\":\"fd00:4$2::/64\"}]" >/dev/null
  call "$1" CreateEndpoint "$ids,\"Interface\":{\"Address\":\"$ipv4\",\"AddressIPv6\":\"$ipv6\"}" >/dev/null
  link=$(call "$1" Join "$ids" | jq -er .InterfaceName.SrcName)
  ip netns add "$container"
  ip -n "$name-h$1" link set "$link" netns "$container" name eth0
  printf '%s\n' "addr add $ipv4 dev eth0" "addr add $ipv6 dev eth0 nodad" 'link set eth0 up' \
    'route add 224.0.0.0/4 dev eth0' | ip -n "$container" -batch -
}

uses_vxlan() { # PEERS
  [[ $(at h1 curl -s 127.0.0.1:6782/report | jq '[.transports[] | select(.transport == "vxlan")] | length') == "$1" ]]
}

measure() { # FIRST LAST: adds these hosts, then sends from host 1 to host 2
  local host network
  for host in $(seq "$1" "$2"); do start_daemon "$host"; done
  for host in $(seq "$1" "$2"); do for network in 0 1; do start_container "$host" $network; done; done
  for host in $(seq 2 "$2"); do
    for network in 0 1; do retry at "${transports[network]}1" ping -c 1 -W 1 "10.4$network.0.$host"; done
  done
  retry uses_vxlan $(($2 - 1))
  # Packets are counted as they would appear on a wire.
  at h1 ethtool -K eth0 tx-udp-segmentation off >/dev/null
  # New hosts receive all groups until they have queried their containers.
  sleep 4
  for network in 0 1; do
    printf '%-6s %5s ' "${transports[network]}" "$2"
    at switch python3 "$traffic" "$name-${transports[network]}"{1,2} "10.4$network.0.2" "fd00:4$network::2"
  done
}

ip netns add "$name-switch"
ip -n "$name-switch" link add switch up type bridge mcast_snooping 0
# Only the measured packets are of this size. Copies for hosts other than the listener are dropped
# once counted, because real hosts would not share the sender's processors.
at switch nft -f - <<'NFT'
table bridge measure {
  counter sent {}
  chain large { counter name sent; ip daddr != 10.99.0.2 drop; }
  chain in { type filter hook prerouting priority 0; iifname port1 udp length 800-950 jump large; }
}
NFT
echo "== $1: packets sent for one event, and datagrams per second without loss"
printf '%-6s %5s %9s %12s %6s %6s %9s\n' '' hosts listener 'no listener' ARP NS rate
measure 1 2
measure 3 "$hosts"
