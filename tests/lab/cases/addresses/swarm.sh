#!/usr/bin/env bash
# The plugin's IPAM in a swarm: services and containers on all nodes, across restarts, on networks
# with one subnet and with several (the first of which fills up).
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/services.sh"

lab_up 3
swarm_make 3
lab plugin all install
mesh_ready 3
for number in 1 2 3; do wait_for 40 plugin_known_to_swarm $number; done
network 1 web --ipam-driver "$PLUGIN" --subnet 10.40.0.0/16 --attachable
service site web 6
all_addresses 3 web >"$WORK/addresses"
assert_unique "$WORK/addresses" 6
run 2 probe2 web
run 3 probe3 web
reach_all_tasks() {
  local address addresses
  addresses=$(lookup 3 probe3 site)
  [[ $(wc -l <<<"$addresses") == 6 ]] || return 1
  for address in $addresses; do reaches 3 probe3 "$address" || return 1; done
}
wait_for 20 reach_all_tasks

# Swarm tries a network's subnets in random order. Only IPv4 names are looked up: Docker forwards
# other queries to external servers, which the lab does not have.
network 1 several --ipam-driver "$PLUGIN" --attachable --ipv6 \
  --subnet 10.41.0.0/28 --subnet 10.42.0.0/24 --subnet fd00:41::/64
run 3 client several
names=(s{1..10})
for name in "${names[@]}"; do vip_service "$name" several 1; done
answers_by_name() { # SERVICE
  d 3 exec client socat -t 10 - "TCP4:$1:80" </dev/null | matches '^10[.]4[12][.]'
}
vips() { for name in "${names[@]}"; do vip "$name"; done; }
for name in "${names[@]}"; do wait_for 60 answers_by_name "$name"; done
vips >"$WORK/vips"
grep -vE '^10[.]4[12][.]0[.]' "$WORK/vips" && fail "virtual IPs outside the configured subnets"
grep -q '^10[.]42[.]' "$WORK/vips" || fail "no service got an address from the second subnet"

# No address is allocated twice after the daemons are killed and the manager's engine restarts.
for number in 1 2 3; do
  kill_daemon $number
  wait_for 20 daemon_responds $number
done
lab dockerd 1 kill9
lab dockerd 1 start
wait_for 90 has_running_tasks site 6
d 1 service scale -d site=9 >/dev/null
wait_for 90 has_running_tasks site 9
run 2 late2 web
wait_for 20 reaches 3 probe3 "$(address 2 late2 web)"
all_addresses 3 web >"$WORK/addresses"
assert_unique "$WORK/addresses" "$(wc -l <"$WORK/addresses")"
for number in 1 2 3; do no_conflicts $number || fail "$(ipam $number .ipam.conflicts)"; done

# Services keep their virtual IPs and still respond.
vips | diff "$WORK/vips" - || fail "virtual IPs changed after the restart"
for name in "${names[@]}"; do wait_for 60 answers_by_name "$name"; done

# A network without an explicit subnet.
network 1 app --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=app --attachable
run 3 a3 app
[[ -n $(address 3 a3 app) ]] || fail "no address"
