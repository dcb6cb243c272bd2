#!/usr/bin/env bash
# The daemon is killed during `weave attach`, `expose`, `detach` and `hide`, after it has changed
# addresses and interfaces and before it has stored the result. Each command is rolled back.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/addresses.sh"

launch_up 2
for number in 1 2; do
  run $number c$number none --sysctl net.ipv6.conf.all.disable_ipv6=0
done
id=$(d 1 inspect -f '{{.Id}}' c1)

# Runs a command on host 1 and kills the daemon once CONDITION holds. The daemon blocks on a FIFO in
# place of its temporary file.
interrupt() { # CONDITION COMMAND...
  on 1 mkfifo /var/lib/weave/attachments.new
  weave 1 "${@:2}" >/dev/null 2>&1 &
  wait_for 10 eval "$1"
  local pid
  pid=$(daemon_pid 1)
  expect_exit 1 'signal: 9'
  on 1 sh -c "kill -9 $pid; rm /var/lib/weave/attachments.new"
  if wait $!; then fail "weave ${*:2} was not interrupted"; fi
  mesh_ready 2
}
in_container() { d 1 exec c1 /usr/bin/ip -o addr show | matches -F " $1/"; }
on_host() { on 1 ip -o addr show | matches -F " $1/"; }
allocated() { weave 1 ipam lookup "$1"; }
holds() { local held; held=$(allocated "$1") && [[ $held == "$2" ]]; } # HOLDER ADDRESS
bridges() { links_in_weave_namespace 1 | grep -c '^br-'; }

# What a script has allocated for the same container is not garbage.
weave 1 ipam claim "$id" 10.111.0.9/24
scripted=$(allocated "$id")
before=$(bridges)

interrupt 'in_container fd00:110::5' attach 10.110.0.5/24 fd00:110::5/64 c1
wait_for 10 no_ports_left 1
wait_for 10 holds "$id" "$scripted"
wait_for 10 eval '[[ $(bridges) == "$before" ]]'
wait_for 10 weave 2 attach 10.110.0.5/24 fd00:110::5/64 c2

interrupt 'on_host 10.110.0.1' expose 10.110.0.1/24
wait_for 10 no_ports_left 1
wait_for 10 holds weave:expose ''

weave 1 ipam release "$id"
weave 1 attach 10.110.0.6/24 c1
held=$(allocated "$id")
interrupt 'holds "$id" ""' detach c1
wait_for 10 in_container 10.110.0.6
wait_for 10 holds "$id" "$held"

weave 1 expose 10.110.0.1/24
held=$(allocated weave:expose)
interrupt 'holds weave:expose ""' hide 10.110.0.1/24
wait_for 10 on_host 10.110.0.1
wait_for 10 holds weave:expose "$held"
launch_down
