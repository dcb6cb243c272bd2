#!/usr/bin/env bash
# Short-lived containers, networks, names and clients leave nothing behind, on their host or on any
# other. A first batch of each kind fills the caches, and a second one must add nothing.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

COUNT=8
KINDS='plain failing policy egress publish catalog name request trace network'
COUNTERS='^(descriptors|files|namespaces|links|fdb_entries|routes|rules|ring_subnets|records|warnings|series) '
# Tombstones, flows and the departed containers of a catalog are bounded, but not yet full.
HEAP_ALLOWANCE=$((150000 + 10 * COUNT * 2500))
IPAM=(--ipam-driver "$PLUGIN")

# Runs a container that finds a server on another host by name, and connects to it.
job() { # NAME SERVER [ARGS...]
  d 3 run --rm --name "$1" --network-alias "alias-$1" --network app "${@:3}" lab \
    sh -c 'socat -T9 - "TCP4:$0:80,retry=9" </dev/null' "$2"
}
churn_plain() { job "$1" open; }
churn_policy() { job "$1" db -l "works.weave.allow=peer-$1:80"; }
churn_publish() { job "$1" open -l "works.weave.publish=$((20000 + RANDOM % 10000)):80"; }
churn_catalog() { job "$1" open -l traefik.enable=true -l "traefik.http.routers.$1.rule=Host(\`$1.test\`)"; }
churn_egress() { d 3 run --rm --name "$1" --network closed -l "works.weave.egress=$1.test:443" lab true; }
churn_trace() { weave 3 trace client db:80; }
churn_name() { weave 3 dns-add client -h "$1" && weave 3 dns-remove client -h "$1"; }
churn_failing() {
  d 3 run -d --name "$1" --network app -l "com.docker.compose.project=$1" -l "com.docker.compose.service=$1" \
    --restart on-failure:1 lab false
  d 3 wait "$1"
  d 3 rm -f "$1"
}
churn_request() {
  on 3 curl -sf "http://127.0.0.1:6782/{status,metrics,report}?$1"
  on 3 curl -sf --unix-socket /run/weave/catalog/app/docker.sock "http://catalog/containers/json?$1"
}
churn_network() {
  network 3 "$1" "${IPAM[@]}" --ipam-opt "works.weave.network=$1"
  d 3 run --rm --network "$1" lab true
  d 3 network rm "$1"
}
batch() { # NAME
  local kind number
  for kind in $KINDS; do
    for number in $(seq $COUNT); do "churn_$kind" "$1-$kind-$number" >/dev/null; done
  done
}

usage() { on "$1" python3 "$CLIENTS/usage.py" | sort; } # N
ring_subnets() { value "$1" '{{len .ipam.subnets}}'; } # N
growth() { # N: prints what has grown since the first batch
  usage "$1" | join "$WORK/usage$1" - | awk -v counters="$COUNTERS" -v heap=$HEAP_ALLOWANCE '
    $0 ~ counters && $3 > $2 || $1 == "heap" && $3 > $2 + heap'
}

lab_up 3
for number in 1 2; do launch $number $(peer_list 2) --password correct-horse-battery-staple >/dev/null; done
weave 1 prime
launch 3 "$UNDERLAY.1" --password correct-horse-battery-staple --publish-ports 20000-29999 >/dev/null
mesh_ready 3
for number in 1 2 3; do
  network $number app "${IPAM[@]}" --ipam-opt works.weave.network=app -o works.weave.catalog=traefik.
  network $number closed "${IPAM[@]}" --ipam-opt works.weave.network=closed --internal
done
d 1 run -d --name open --network app lab answer 0 >/dev/null
d 2 run -d --name db --network app -l 'works.weave.allow=*:80' lab answer 0 >/dev/null
run 3 client app
run 3 worker closed

before=$(ring_subnets 3)
batch first
for number in 3 1; do
  wait_for 200 prints "$before" ring_subnets $number
  usage $number >"$WORK/usage$number"
done

batch second
for number in 3 1; do wait_for 200 omits . growth $number; done

scenario 'a container that stays is noticed'
run 3 stays app
assert_contains "$(growth 3)" links
# Without the driver, Docker would take over a minute to remove each network.
for number in 1 2 3; do clean_host $number; done
launch_down
