#!/usr/bin/env bash
# Runs Compose's network features and Docker's settings on a bridge, and then converted as the guide says. The host, a
# client outside and the containers must reach the same things and see the same addresses. Otherwise the project must be
# refused, warned of or explained by a trace, and the row says with which words. The rows follow the Compose specification (05-services,
# 06-networks) and the documentation of the bridge driver.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

BRIDGE=com.docker.network.bridge
compose() { on 1 "$TOOLS/conda/bin/docker-compose" --progress quiet -p shop -f "$WORK/compose.yaml" "$@"; }

# The service `web` responds with its client's address. Each of these variables adds keys to its part of the file.
write_project() { # bridge|weave
  local driver='driver: bridge' ipam_driver=''
  if [[ $1 == weave ]]; then
    driver="driver: '$PLUGIN'" ipam_driver="driver: '$PLUGIN', options: {works.weave.network: shop_default},"
  fi
  cat >"$WORK/compose.yaml" <<END
services:
  web: {image: lab, init: true, stop_grace_period: 0s, ${web-ports: ['8080:80']},
    command: [socat, '${listen:-TCP6-LISTEN:80,ipv6only=0},fork,reuseaddr', 'SYSTEM:echo \$\$SOCAT_PEERADDR']}
  app: {image: lab, stop_grace_period: 0s, ${app:-}}
networks:
  default: {$driver, ipam: {$ipam_driver ${ipam:-}}, ${network:-}}
  side: {driver: bridge}
END
}

# Prints whom a server takes its client for: an address of the lab's, `local` for one of Docker's or ours, or `closed`.
seen() { # SOCAT-ADDRESS WHERE...
  local reply
  reply=$("${@:2}" socat -T3 -u "$1,connect-timeout=1.5" - 2>/dev/null) || true
  case $reply in
    '') echo closed ;;
    *cb00:7107* | *203.0.113.* | *2001:0db8*) echo outside ;;
    *c0a8:4d01* | "$UNDERLAY".*) echo host ;;
    *) echo local ;;
  esac
}

observe() {
  local in_app=(d 1 exec shop-app-1)
  wait_for 10 is_serving 80 inside 1 shop-web-1
  echo "outside over IPv4: $(seen "TCP4:$UNDERLAY.1:8080" outside)"
  echo "outside over IPv6: $(seen 'TCP6:[fd77::1]:8080' outside)"
  echo "the host at loopback: $(seen TCP4:127.0.0.1:8080 on 1)"
  echo "app to ${name:-web}: $(seen "TCP4:${name:-web}:80" "${in_app[@]}")"
  echo "app to the published port: $(seen "TCP4:$UNDERLAY.1:8080" "${in_app[@]}" | sed 's/host\|local/open/')"
  echo "app to the outside: $(seen "TCP4:$CLIENT:8081" "${in_app[@]}")"
  [[ -z ${also:-} ]] || "${in_app[@]}" sh -c "$also"
}
is_as_on_bridge() { observe | diff "$WORK/expected" -; }

row() { # NAME equal|refused|warned|traced [WORDS...]
  scenario "$1: $2"
  write_project bridge
  compose up -d
  observe >"$WORK/expected"
  compose down

  write_project weave
  case $2 in
    equal) compose up -d; wait_for 10 is_as_on_bridge; assert_no_warnings 1 ;;
    refused) assert_refused "$3" compose up -d ;;
    warned) compose up -d; eval "${afterwards:-}"; wait_for 10 has_warning 1 "${@:3}" ;;
    traced) compose up -d; eval "${afterwards:-}"; assert_exit 5 "$4" weave 1 trace shop-app-1 "$3" ;;
    *) fail "the row has no verdict" ;;
  esac
  compose down
}
option() { network="driver_opts: {$1: '$2'}" row "$1=$2" "${@:3}"; } # KEY VALUE VERDICT...
configure_docker() { # JSON
  on 1 sh -c 'echo "$0" >/etc/docker/daemon.json' "$1"
  lab dockerd 1 restart
  wait_for 30 has_scope 1 local
}

launch_up 1 --password correct-horse-battery
outside_up
outside socat TCP4-LISTEN:8081,fork,reuseaddr 'SYSTEM:echo $SOCAT_PEERADDR' </dev/null >/dev/null 2>&1 &
WITH_BRIDGE="ports: ['8080:80'], networks: [default, side]"
ROUTE_MTU='cat /sys/class/net/$(ip route | grep ^default | cut -d" " -f5)/mtu'

# This row needs a host without docker_gwbridge.
ipam='config: [{subnet: 172.18.0.0/16}]' row "a subnet from Docker's pool" equal

row ports equal
web="ports: ['127.0.0.1:8080:80']" row 'ports at loopback' equal
web="expose: ['80']" row expose equal
web="ports: ['8080:80'], networks: {default: {aliases: [www]}}" name=www row aliases equal
web="ports: ['8080:80'], hostname: web1" name=web1 row hostname equal
web="ports: ['8080:80'], container_name: shop-web-1" app='links: [web:www]' name=www row links equal
web="ports: ['8080:80'], networks: {default: {ipv4_address: 10.90.0.9}}" ipam='config: [{subnet: 10.90.0.0/16}]' \
  name=10.90.0.9 row ipv4_address equal
app='mac_address: 02:00:00:00:00:09' also='cat /sys/class/net/eth0/address' row mac_address equal
app="extra_hosts: ['h:host-gateway']" also='getent ahostsv4 h' row extra_hosts equal
app='dns: [192.0.2.53], dns_search: [example.org]' also='grep search /etc/resolv.conf' row dns equal
app='network_mode: service:web' name=127.0.0.1 row 'network_mode: service' equal
network='internal: true' row internal equal
network='attachable: false, labels: {a: b}' row 'attachable and labels' equal
web="ports: ['8080:80'], hostname: web1" listen=TCP4-LISTEN:80,bind=web1 row 'a server at its hostname' \
  warned docker-ports works.weave.publish=8080:80

network='enable_ipv6: true' row enable_ipv6 refused works.weave.publish=8080:80
network='enable_ipv6: true' web=$WITH_BRIDGE row 'enable_ipv6 beside an IPv4 bridge' refused works.weave.publish=8080:80
network='enable_ipv6: true' web="ports: ['0.0.0.0:8080:80']" row 'enable_ipv6 with IPv4 ports' equal
network='enable_ipv6: true' web="ports: ['80']" row 'enable_ipv6 with a random port' refused works.weave.publish=PORT:80
network='enable_ipv6: true' web="ports: ['8080:80', '[::1]:8081:80']" row 'enable_ipv6 with a port that no label can open' \
  refused 'a bridge network too'
network='enable_ipv6: true' web="expose: ['80']" row 'outbound IPv6' traced "[$CLIENT6]:8081" 'which has no IPv6'
afterwards="inside 1 shop-app-1 nft 'add table ip own; add chain ip own out { type filter hook output priority 0; }
  add rule ip own out oifname != { eth0, lo } drop'" row 'a firewall rule for eth0' traced "$CLIENT:8081" 'rules for eth0'

also=$ROUTE_MTU option com.docker.network.driver.mtu 1400 equal
also='ls /sys/class/net | grep -c ^net0' option com.docker.network.container_iface_prefix net equal
option $BRIDGE.enable_icc true equal
option $BRIDGE.enable_icc false refused works.weave.allow=none
option $BRIDGE.enable_ip_masquerade false refused internal
option $BRIDGE.host_binding_ipv4 127.0.0.1 refused 'in front of each published port'
option $BRIDGE.gateway_mode_ipv4 routed refused 'weave expose'
option $BRIDGE.inhibit_ipv4 true refused internal
option $BRIDGE.trusted_host_interfaces eth0 refused 'weave expose'
option $BRIDGE.name shop0 refused 'network policy'
option com.docker.network.host_ipv4 "$UNDERLAY.1" refused 'source address'
option works.weave.gateway true warned docker-ports works.weave.publish=8080:80
network="internal: true, driver_opts: {works.weave.gateway: 'true'}" row 'a gateway on an internal network' \
  refused works.weave.egress

configure_docker '{"default-network-opts": {"bridge": {"com.docker.network.driver.mtu": "1400"}}}'
also=$ROUTE_MTU row 'a default MTU' equal
# dockerd accepts a byte order mark.
configure_docker $'\xef\xbb\xbf'"{\"default-network-opts\": {\"bridge\": {\"$BRIDGE.host_binding_ipv4\": \"127.0.0.1\"}}}"
row 'a default address for ports' refused works.weave.publish=127.0.0.1:8080:80
web="ports: ['127.0.0.1:8080:80']" row 'a default address, and an explicit one' equal
option $BRIDGE.host_binding_ipv4 0.0.0.0 equal
web=$WITH_BRIDGE afterwards='d 1 network disconnect shop_side shop-web-1' row 'a default address, after leaving a bridge' \
  warned docker-ports works.weave.publish=127.0.0.1:8080:80
configure_docker '{"default-network-opts": {"bridge": {"com.docker.network.container_iface_prefix": "net"}}}'
row 'a default name for interfaces' warned bridge-defaults 'give the network that option'
configure_docker "{\"default-network-opts\": {\"bridge\": {\"$BRIDGE.enable_icc\": \"false\"}}}"
row 'a default against traffic between containers' warned bridge-defaults works.weave.allow=none
configure_docker '{"default-network-opts": {"bridge": {"com.docker.network.enable_ipv6": "true"}}}'
row 'IPv6 by default' warned bridge-defaults 'enable_ipv6: true'
configure_docker '{"userland-proxy": false}'
row 'no userland proxy' warned docker-ports works.weave.publish=0.0.0.0:8080:80
configure_docker '{"ip": "127.0.0.1", "icc": false, "mtu": 1400}'
row 'settings for the default bridge only' equal

configure_docker '{}'
on 1 sh -c 'echo "{" >/etc/docker/daemon.json'
row 'an edit of daemon.json that dockerd has not read' equal
on 1 sh -c 'echo "{}" >/etc/docker/daemon.json'
d 1 network rm docker_gwbridge >/dev/null
d 1 network create -o $BRIDGE.name=docker_gwbridge docker_gwbridge >/dev/null
row 'a docker_gwbridge that isolates nothing' warned bridge-defaults enable_icc=false
launch_down
