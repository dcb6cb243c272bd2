# A deployment on three standalone hosts, which `weave launch` upgrades. swarm.sh has the same functions.
# shellcheck shell=bash

STATIC=10.40.0.50

deploy() { # [PASSWORD]
  local number
  PROGRAM=$OLD launch_up 3 --publish-ports 8081-8083 ${1:+"--password=$1"}
  ipam_network 3 web --ipam-opt works.weave.network=web -o "$CATALOG=traefik."
  for number in 1 2 3; do
    assert_runs_its_program "$number"
    dns_run "$number" "c$number" weave --restart always
    server "$number" "db$number" weave --restart always --label "$ALLOW=c$(next_host "$number"):80"
    start_site "$number"
    quietly weave "$number" dns-add "203.0.113.$number" -h "added$number"
    quietly weave "$number" expose
    echo "$number weave:expose" >>"$WORK/reservations"
    reserve "$number" "kept$number"
  done
  run 2 static weave --restart always --ip $STATIC

  # The static address of a removed container. Host 1 would hand it out next if it forgot that.
  run 1 former weave
  former=$(address 1 former weave)
  d 1 rm -f former >/dev/null
  d 1 run --rm --network weave --ip "$former" lab true
}

# Starts a container with a published port, from an image that is then removed. Only the stored labels
# of that image show that the container has not merely inherited the port.
start_site() { # N
  local image
  d "$1" create --name base lab >/dev/null
  image=$(d "$1" commit base)
  d "$1" rm base >/dev/null
  d "$1" run -d --name "site$1" --network web --restart always --label "$PUBLISH=808$1:80" --label traefik.enable=true \
    "$image" socat TCP-LISTEN:80,fork,reuseaddr "SYSTEM:read line; echo site$1" >/dev/null
  wait_for 20 prints "site$1" response_at "$1" "808$1"
  d "$1" stop -t 0 "site$1" >/dev/null
  d "$1" rmi -f "$image" >/dev/null
  d "$1" start "site$1" >/dev/null
}

upgrade() { upgrade_by_launch "$1"; } # N

CLIENT_NETWORK=weave
client_on() { echo "c$1"; } # N
client_address() { address "$1" "c$1" $CLIENT_NETWORK; } # N

# Prints the processes and addresses of the containers that an upgrade must not disturb.
running_containers() {
  local number
  for number in 1 2 3; do
    d "$number" inspect -f '{{.Name}} {{.State.Pid}} {{.NetworkSettings.Networks.weave.IPAddress}}' "c$number" "db$number"
  done
}

wait_for_containers() {
  local number
  for number in 1 2 3; do
    wait_for 30 prints '' d "$number" ps -aq -f status=exited -f status=restarting
    wait_for 10 is_listening "$number" "db$number"
  done
}

# Asserts that names, published ports, the catalog and policy work between all hosts.
assert_serves() {
  local number next other db
  assert_eq "$(address 2 static weave)" $STATIC 'the static address'
  for number in 1 2 3; do
    next=$(next_host "$number") db=$(address "$number" "db$number" weave)
    wait_for 20 prints 'site1 site2 site3' listed "$number"
    for other in 1 2 3; do
      wait_for 10 prints "$db" resolves "$other" "c$other" "db$number"
      wait_for 10 prints "203.0.113.$number" weave "$other" dns-lookup "added$number"
      wait_for 20 prints "site$number" response_at "$other" "808$number"
    done

    assert_allowed "$next" "c$next" tcp "$db" 80
    other=$(next_host "$next")
    TIMEOUT=0.5 assert_denied "$other" "c$other" tcp "$db" 80
    TIMEOUT=0.5 assert_denied "$next" "c$next" tcp "$db" 81
  done
}

# Starts containers on each host, which every old one must resolve and reach, and vice versa.
assert_grows() { # STEP, which counts from 1
  local number other new
  for number in 1 2 3; do
    d "$number" restart -t 0 "site$number" >/dev/null
    dns_run "$number" "new$1-$number" weave --restart always
    d "$number" network connect web "new$1-$number"
    new=$(address "$number" "new$1-$number" weave)
    for other in 1 2 3; do
      wait_for 10 prints "$new" resolves "$other" "c$other" "new$1-$number.weave.local"
      wait_for 10 prints "$(client_address "$other")" resolves "$number" "new$1-$number" "c$other.weave.local"
      wait_for 10 reaches "$other" "c$other" "$new"
    done

    # Each claim lies in another third of the range, so most need a transfer between hosts.
    for other in 33 40 46; do quietly weave "$number" ipam claim "claim$1-$number" "10.$other.$1.$number/12"; done
    assert_refused 'used by' d "$(next_host "$number")" run --rm --network weave --ip "$(client_address "$number")" lab true
  done

  assert_no_conflicts
  { all_addresses 3 weave; all_addresses 3 web; reserved_addresses; echo "host1 $former"; } >"$WORK/addresses"
  # Three containers of each host, two static addresses, and two addresses for each new container.
  assert_unique "$WORK/addresses" $((9 + 2 + 6 * $1 + $(wc -l <"$WORK/reservations")))
}

# Asserts that an upgrade of host 1 that fails after the new daemon has started leaves a working
# previous version. What that reserves must survive the next attempt.
assert_rolls_back() {
  local before
  before=$(promises; running_containers)
  assert_exit 1 /proc/weave.sock launch 1 $FORCE -H unix:///proc/weave.sock
  assert_runs_its_program 1
  mesh_ready 3
  assert_eq "$(promises; running_containers)" "$before" 'the promises and containers after the rollback'
  assert_serves

  d 1 run --rm --network weave lab ping -c 1 -w 20 "$(client_address 2)" >/dev/null
  reserve 1 after-rollback
}
