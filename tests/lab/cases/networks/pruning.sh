#!/usr/bin/env bash
# Multicast goes only to hosts with listeners, over VXLAN and the tunnel, in IPv4 and IPv6. It goes
# to all hosts if the network disables pruning, and while a daemon is stopped.
. "$(dirname "$0")/../../lib/hosts.sh"

# Network `clear` uses VXLAN, because the underlay is trusted.
mesh_up 3 WEAVE_PASSWORD=correct-horse-battery "WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24"
for number in 1 2 3; do
  network $number clear --ipv6 --subnet 10.40.0.0/16 --subnet fd00:40::/64 -o works.weave.multicast
  network $number secret --ipv6 --subnet 10.41.0.0/16 --subnet fd00:41::/64 -o works.weave.multicast -o encrypted
  network $number flooded --subnet 10.42.0.0/16 -o works.weave.multicast -o works.weave.prune=false
  run $number clear clear --ip 10.40.0.1$number --ip6 fd00:40::1$number
  run $number secret secret --ip 10.41.0.1$number --ip6 fd00:41::1$number
  run $number flooded flooded --ip 10.42.0.1$number
done
for number in 1 2 3; do wait_for 20 uses_transport $number $((number % 3 + 1)) vxlan; done

declare -A pids
for name in 1:clear 1:secret 1:flooded 2:clear 2:secret 3:clear; do pids[$name]=$(container_pid "${name%:*}" "${name#*:}"); done
in_netns_of() { on "$1" nsenter -t "${pids[$1:$2]}" -n "${@:3}"; } # N CONTAINER CMD...

# Counts the datagrams that arrive from host 1 by their size, which no probe has.
for number in 2 3; do
  on $number nft -f - <<NFT
table ip count {
  counter large {}
  chain in { type filter hook prerouting priority -400; ip saddr $UNDERLAY.1 udp length 777-920 counter name large; }
}
NFT
done
packets() { on "$1" nft list counter ip count large | awk '$1 == "packets" {print $2}'; }

send() { # CONTAINER GROUP
  local to=UDP4-DATAGRAM:$2:5000
  [[ $2 != *:* ]] || to="UDP6-DATAGRAM:[$2]:5000,so-bindtodevice=eth0"
  printf '%777s' '' | in_netns_of 1 "$1" socat -u - "$to"
}

listen() { # N CONTAINER GROUP
  local from=UDP4-RECV:5000,ip-add-membership=$3:eth0
  [[ $3 != *:* ]] || from="UDP6-RECV:5000,ipv6-join-group=[$3]:eth0"
  d "$1" exec -d "$2" socat -u "$from,reuseaddr" "OPEN:/tmp/${3//:/-},creat,append"
}

is_heard() { # N CONTAINER GROUP
  local file=/proc/${pids[$1:$2]}/root/tmp/${3//:/-}
  on "$1" truncate -c -s 0 "$file"
  send "$2" "$3"
  pause 0.2
  on "$1" test -s "$file"
}

# Succeeds if a datagram reaches the underlay of exactly these hosts.
goes_to() { # CONTAINER GROUP HOSTS
  local number before=() reached=()
  for number in 2 3; do before[number]=$(packets $number); done
  send "$1" "$2"
  pause 0.2
  for number in 2 3; do [[ $(packets $number) == "${before[number]}" ]] || reached+=("$number"); done
  echo "reached: ${reached[*]}"
  [[ ${reached[*]} == "$3" ]]
}

for_each() { # CMD [ARGS...]: runs CMD CONTAINER GROUP ARGS for both transports and families
  local container group
  for container in clear secret; do
    for group in 239.1.2.3 ff15::123; do wait_for 10 "$1" $container $group "${@:2}"; done
  done
}
listen_on_2() { listen 2 "$@"; }
is_heard_on_2() { is_heard 2 "$@"; }

scenario 'groups go only to hosts with listeners'
for_each goes_to ''
for_each listen_on_2
for_each is_heard_on_2
for_each goes_to 2
for container in clear secret; do
  wait_for 5 goes_to $container 224.0.0.251 '2 3'
  wait_for 5 goes_to $container ff02::fb '2 3'
done
wait_for 5 goes_to flooded 239.1.2.3 '2 3'
status=$(weave 1 status multicast)
grep -qE '^clear +239.1.2.3 +host2$' <<<"$status" || fail "the listener is not listed: $status"
grep -qE '^flooded +multicast +all hosts +pruning is disabled' <<<"$status" || fail "no reason: $status"
assert_contains "$(weave 1 status multicast --json)" '"ff15::123"'

scenario 'a multicast router receives all groups'
listen 3 clear 224.0.0.22
wait_for 5 goes_to clear ff15::999 3
d 3 exec clear killall socat
wait_for 10 goes_to clear ff15::999 ''

scenario "a join is not missed while the listener's daemon or the sender's daemon is stopped"
lab plugin 3 disable -f
listen 3 clear 239.3.3.3
wait_for 10 is_heard 3 clear 239.3.3.3
lab plugin 1 disable -f
listen 2 clear 239.2.2.2
wait_for 5 is_heard 2 clear 239.2.2.2
wait_for 5 is_heard 2 clear 239.1.2.3
for number in 1 3; do lab plugin $number enable; done
# Host 3 has to query for the join that it missed.
wait_for 20 goes_to clear 239.3.3.3 3
for_each goes_to 2

for container in clear secret; do d 2 exec $container killall socat; done
for_each goes_to ''
