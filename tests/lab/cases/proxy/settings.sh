#!/usr/bin/env bash
# Proxy settings: listeners, container selection, hostnames and inspect output. After installing
# with `docker plugin`, the proxy is disabled until it is launched.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

lab_up 1
# A public listener without TLS verification fails the launch.
assert_refused 'root on this host' launch 1 -H tcp://127.0.0.1:12375 -H tcp://0.0.0.0:12376
launch 1 -H unix:///run/weave/other.sock -H tcp://127.0.0.1:12375 --no-default-ipalloc \
  --hostname-from-label host --hostname-match '^aws-[0-9]+-(.*)$' --hostname-replacement 'my-app-$1'
wait_for 15 has_weave_network 1
tcp() { on 1 docker -H tcp://127.0.0.1:12375 "$@"; }
wait_for 5 tcp version
assert_eq "$(weave 1 config)" '-H=unix:///run/weave/other.sock'
on 1 docker -H unix:///run/weave/other.sock version >/dev/null
assert_refused 'Failed to connect' on 1 curl -sS http://127.0.0.1:12376/_ping
[[ ! $(on 1 ls /run/weave) == *weave.sock* ]] || fail 'the default socket also exists'

tcp run -d --name alone lab >/dev/null
assert_contains 'bridge default' "$(d 1 inspect -f '{{.HostConfig.NetworkMode}}' alone)"
tcp run -d --name c1 -e WEAVE_CIDR= --label host=aws-12798186823-foo lab >/dev/null
assert_eq "$(d 1 exec c1 hostname -f)" my-app-foo.weave.local
assert_eq "$(tcp inspect -f '{{.NetworkSettings.IPAddress}}' c1)" "$(address 1 c1 weave)"
bridge_address() { d 1 inspect "$1" | jq -r '.[0].NetworkSettings.IPAddress // ""'; }
assert_empty bridge_address c1
# Docker reports no gateway for this network, but programs use it to find the host's address.
gateway=$(on 1 ip -o -4 addr show docker_gwbridge | awk '{sub("/.*", "", $4); print $4}')
assert_eq "$(tcp inspect -f '{{.NetworkSettings.Networks.weave.Gateway}}' c1)" "$gateway" 'gateway of one container'
listed=$(on 1 curl -sf http://127.0.0.1:12375/containers/json)
assert_eq "$(jq -r '.[].NetworkSettings.Networks.weave.Gateway // empty' <<<"$listed")" "$gateway" 'gateway in the list'
launch_down

# Start again with a plugin installed by `docker plugin`.
lab plugin all install WEAVE_PEERS=
wait_for 15 weave 1 status
assert_refused 'the proxy is off' weave 1 env
weave 1 launch-proxy >/dev/null
wait_for 5 p 1 version
assert_refused 'no network `weave`' p 1 run --rm lab true
network 1 weave --ipam-driver "$PLUGIN" --subnet 10.32.0.0/12
assert_contains "$(p 1 run --rm lab ip -o -4 addr)" 'eth0    inet 10.'
weave 1 stop-proxy
