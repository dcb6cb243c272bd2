#!/usr/bin/env bash
# A subnet that Docker chose never joins networks on standalone hosts. If only `driver:` was changed
# in a Compose file, the second host's error has the lines that make the network span both.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/policy.sh"

launch_up 2

scenario "unrelated networks with the same subnet"
network 1 private --internal
network 2 blog
assert_eq "$(subnet 2 blog)" "$(subnet 1 private)" "subnet that both engines chose"
run 1 first private
run 1 db private
run 2 wordpress blog
assert_eq "$(address 2 wordpress blog)" "$(address 1 first private)" "first address"
assert_isolated 2 wordpress 1 db "$(address 1 db private)"
reaches 1 first "$(address 1 db private)"

scenario "a subnet from Docker's pools with --ip-range is the user's"
local_network 2 given 172.29
for number in 1 2; do run $number given given; done
wait_for 5 reaches 1 given "$(address 2 given given)"

scenario "only the driver was changed"
rm -rf "$WORK/examples"
mkdir "$WORK/examples"
cat >"$WORK/examples/docker-compose.yml" <<YAML
services:
  web:
    image: lab
    container_name: web
    stop_signal: SIGKILL
networks:
  default:
    driver: $PLUGIN
YAML
compose() { typed_in_examples "$1" "docker compose -p shop ${*:2}"; } # N ARGS...
compose 1 up -d
network 2 shop_default
for number in 1 2; do wait_for 10 has_warning $number network-split 'network shop_default is separate'; done
# A network that is in use keeps working.
d 1 restart -t 0 web >/dev/null
d 2 network rm shop_default >/dev/null
error=$(compose 2 up -d 2>&1) && fail "the second host started a container on a separate network"
assert_contains "$error" 'network shop_default is separate from the network of the same name on host host1'

scenario "the lines and the flags from the error work"
grep -oE '`(driver_opts|ipam): [^`]*`' <<<"$error" | sort -u | tr -d '`' | sed 's/^/    /' \
  >>"$WORK/examples/docker-compose.yml"
read -ra flags < <(grep -oE '`-o [^`]*`' <<<"$error" | tr -d '`')
for number in 1 2; do compose $number down; done
compose 1 up -d
network 2 shop_default "${flags[@]}"
run 2 web shop_default
wait_for 5 reaches 2 web "$(address 1 web shop_default)"
for number in 1 2; do wait_for 10 has_no_warning $number network-split shop_default; done

scenario "the lines avoid the subnets of other networks"
suggested() { warning_lines 1 | grep -oP -- '--subnet \K[0-9./]+'; }
for number in 1 2; do network $number proxy_default; done
wait_for 10 has_warning 1 network-split 'network proxy_default is separate'
first=$(suggested)
network 2 nextcloud_default --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=nextcloud --subnet "$first"
suggests_another() { [[ $(suggested) == 10.* ]] && has_changed "$first" suggested; }
wait_for 10 suggests_another

scenario "exposing a network that only another host has is refused"
assert_refused 'create that network on this host first' weave 1 expose "net:$first"
for number in 1 2; do d $number network rm proxy_default >/dev/null; done

scenario "configured address pools"
d 2 rm -f wordpress given web >/dev/null
network 2 earlier
on 2 sh -c 'echo "{\"default-address-pools\": [{\"base\": \"10.200.0.0/16\", \"size\": 24}]}" >/etc/docker/daemon.json'
lab dockerd 2 restart
mesh_ready 2
run 2 earlier earlier
assert_contains "$(weave 2 status networks | grep -F "$(subnet 2 earlier)")" host:
network 2 pooled
network 1 typed --subnet "$(subnet 2 pooled)"
run 1 typed typed --ip "$(subnet 2 pooled | sed 's|0/24$|77|')"
run 2 pooled pooled
assert_isolated 2 pooled 1 typed "$(address 1 typed typed)"
for number in 1 2; do clean_host $number; done
launch_down
rm -rf "$WORK/examples"
