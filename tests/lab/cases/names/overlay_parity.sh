#!/usr/bin/env bash
# On a swarm network, weaveDNS answers as Docker does on an overlay. Every service and container here is on both.
. "$(dirname "$0")/../../lib/names.sh"

NETWORKS=(ours theirs)
NAMES=(web www WEB tasks.web tasks.www web.NET tasks.web.NET www.NET db sql tasks.db db.NET replica db-1.example.org
  checked tasks.checked checked.NET unchecked guest visitor guest.NET lodger nobody tasks.nobody web.elsewhere)

# Prints `ADDRESS OWNER` for the containers and virtual IPs on a network.
owners() { # NETWORK
  local number id
  for number in 1 2; do
    d $number network inspect -f '{{range .Containers}}{{.IPv4Address}} {{.Name}}{{"\n"}}{{end}}' "$1" 2>/dev/null || true
  done
  id=$(d 1 network inspect -f '{{.Id}}' "$1")
  d 1 service inspect web checked -f \
    "{{\$name := .Spec.Name}}{{range .Endpoint.VirtualIPs}}{{if eq .NetworkID \"$id\"}}{{.Addr}} vip-{{\$name}}{{end}}{{end}}"
}

# Prints the responses to the client on a network, with each address replaced by its owner.
responses() { # NETWORK
  local names=("${NAMES[@]/NET/$1}") address owner script=(-e "s/\\.$1\\b/.NET/g")
  owners "$1" | sed '/^$/d; /-endpoint$/d; /client-/d; s|/[0-9]*||' >"$WORK/owners"
  while read -r address owner; do
    script+=(-e "s/\\b${address//./\\.}\\b/<$owner>/g")
    # Docker has no reverse name for a virtual IP, nor for a task that is not healthy yet.
    [[ $owner == vip-* ]] || names+=("$owner")
    [[ $owner == vip-* || $owner == checked.* ]] || names+=("$address")
  done <"$WORK/owners"
  for number in 1 2; do
    mapfile -t -O ${#names[@]} names < <(d $number ps -q -f label=com.docker.swarm.service.name)
  done

  in_container 1 "client-$1" python3 -S "$CLIENTS/compare_dns.py" "${names[@]}" | sed "${script[@]}" |
    perl -lane 'print join " ", @F[0 .. 11], sort @F[12 .. $#F]' | sort
}

is_like_overlay() {
  local name
  for name in "${NETWORKS[@]}"; do responses "$name" >"$WORK/$name" || return 1; done
  diff "$WORK/theirs" "$WORK/ours"
}

has_addresses() { [[ $(lookup 1 client-ours "$1" | wc -l) == "$2" ]]; } # NAME COUNT
ttl_of() { in_container 1 client-ours python3 -S "$CLIENTS/dns.py" ttl 127.0.0.11 "$1"; }

create() { # NAME ALIAS ARGS...
  d 1 service create -d --no-resolve-image --name "$1" --network "name=ours,alias=$2" --network "name=theirs,alias=$2" "${@:3}" lab >/dev/null
}

swarm_up 2
serve_external_names
network 1 ours --attachable --subnet 10.6.0.0/24
d 1 network create -d overlay --attachable --subnet 10.5.0.0/24 theirs >/dev/null
for name in "${NETWORKS[@]}"; do run 1 "client-$name" "$name"; done

scenario 'services, tasks and attached containers'
create web www --replicas 2 --hostname replica
create db sql --endpoint-mode dnsrr --hostname 'db-{{.Task.Slot}}.example.org'
create checked probed --hostname unchecked --constraint node.hostname==host2 \
  --health-cmd 'test -e /healthy' --health-interval 1s --health-start-period 1h --health-retries 10 --restart-condition none
wait_for 30 run_anew 2 guest ours --network-alias visitor --hostname lodger
d 2 network connect --alias visitor theirs guest
wait_for 60 has_addresses tasks.web 2
wait_for 60 has_running_tasks db 1
wait_for 30 eval '[[ -n $(task_container 2 checked) ]]'
wait_for 20 is_like_overlay
for name in web tasks.www sql visitor db-1.example.org; do assert_eq "$(ttl_of $name)" 1 "the TTL of $name, which is 600 from Docker"; done

scenario 'a health check passes'
d 2 exec "$(task_container 2 checked)" touch /healthy
wait_for 30 prints 1 ttl_of tasks.checked
wait_for 20 is_like_overlay

scenario 'scaling, an update, and a health check that fails'
d 2 exec "$(task_container 2 checked)" rm /healthy
d 1 service scale -d web=1 db=2 >/dev/null
old=$(lookup 1 client-ours tasks.web)
d 1 service update -d --no-resolve-image --hostname lodger web >/dev/null
wait_for 60 has_addresses db 2
wait_for 60 has_changed "$old" lookup 1 client-ours tasks.web
wait_for 60 has_addresses lodger 2
wait_for 60 prints '' task_container 2 checked
wait_for 20 is_like_overlay

scenario 'a name stops leading to a virtual IP that an update has released, while old tasks still run'
d 1 service create -d --no-resolve-image --name switching --network ours --replicas 2 --stop-grace-period 0s lab >/dev/null
wait_for 60 has_addresses tasks.switching 2
d 1 service update -d --no-resolve-image --endpoint-mode dnsrr --update-delay 1h switching >/dev/null
leads_to_tasks() { [[ $(lookup 1 client-ours switching | sort) == "$(lookup 1 client-ours tasks.switching | sort)" ]]; }
wait_for 60 leads_to_tasks
d 1 service rm switching >/dev/null

scenario 'a service leaves the network'
d 1 service update -d --no-resolve-image --update-parallelism 0 --network-rm ours --network-rm theirs db >/dev/null
d 1 service scale -d web=0 >/dev/null
d 2 rm -f guest >/dev/null
for name in db web guest; do wait_for 60 prints $EXTERNAL lookup 1 client-ours $name; done
wait_for 20 is_like_overlay

scenario 'the network is removed, and its successor has none of its names'
d 1 service scale -d web=1 >/dev/null
wait_for 60 prints 1 ttl_of web
d 1 service rm web db checked >/dev/null
d 1 rm -f client-ours >/dev/null
wait_for 60 d 1 network rm ours
wait_for 30 network 1 ours --attachable --subnet 10.7.0.0/24
wait_for 30 run_anew 1 client-ours ours
for name in web tasks.web; do prints $EXTERNAL lookup 1 client-ours $name; done
