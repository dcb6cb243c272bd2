#!/usr/bin/env bash
# A container keeps its address wherever it does on Docker's bridge, and the next container with an
# address inherits nothing from the previous one.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/names.sh"
. "$LIB/policy.sh"
. "$LIB/publish.sh"

launch_up 2
ipam_network 2 web --subnet 10.40.0.0/16 --ipv6 --subnet fd00:40::/64
d 1 network create plain >/dev/null
wait_for 10 has_weave_network 1

addresses() { # NETWORK CONTAINER...
  d 1 inspect -f "{{with .NetworkSettings.Networks.$1}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}" "${@:2}"
}

for network in plain web weave; do
  scenario "restarts on $network"
  for name in one two three; do run 1 $name $network; done
  before=$(addresses $network one two three)

  d 1 restart -t 0 two >/dev/null
  assert_eq "$(addresses $network one two three)" "$before" 'addresses after a restart'

  # As `docker compose up --force-recreate` does.
  d 1 create --name next --network $network lab >/dev/null
  d 1 rm -f one >/dev/null
  d 1 start next >/dev/null
  assert_eq "$(addresses $network next two three)" "$before" 'addresses after recreating a container'

  d 1 kill next two >/dev/null
  if [[ $network == web ]]; then
    kill_daemon 1
    wait_for 15 daemon_responds 1
  fi
  for name in next two; do d 1 start $name >/dev/null; done
  assert_eq "$(addresses $network next two three)" "$before" 'addresses after stopping two containers'
  d 1 rm -f next two three >/dev/null
done

scenario 'the next container with the address'
server 2 db web --label "$ALLOW=old"
run 2 client web
server 1 old web --label "$PUBLISH=8080:80"
reused=$(address 1 old web) db=$(address 2 db web)
assert_allowed 1 old tcp "$db" 80
assert_allowed 2 client tcp "$reused" 80
is_published() { on 2 python3 -S "$CLIENTS/echo.py" tcp $UNDERLAY.1 8080; }
wait_for 10 is_published
wait_for 10 prints "$reused" lookup 2 client old

d 1 rm -f old >/dev/null
server 1 new web
assert_eq "$(address 1 new web)" "$reused" 'address of the next container'
assert_denied 1 new tcp "$db" 80
# The old container's port must not lead to the new one.
assert_refused ConnectionRefusedError is_published

# Without traffic, only an announcement can update the client's neighbour cache.
has_cached() { d 2 exec client /usr/bin/ip neigh show | matches -F "$1"; } # MAC
wait_for 5 has_cached "$(d 1 inspect -f '{{.NetworkSettings.Networks.web.MacAddress}}' new)"
assert_allowed 2 client tcp "$reused" 80
wait_for 10 prints "$reused" lookup 2 client new
wait_for 10 omits '\bold\b' weave 2 status dns

for number in 1 2; do clean_host $number; done
wait_for 15 has_no_gateway 1
launch_down
