#!/usr/bin/env bash
# A protected container is never open: not while the daemon is down or restarts, and not when dockerd
# restarts it. Neither an image nor a reused address grants access.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
trust_underlay

mesh_up 2
for number in 1 2; do network $number web --subnet 10.40.0.0/16; done
server 1 db web --ip 10.40.0.10 --restart always --label "$ALLOW=friend, shop/api"
run 2 friend web --ip 10.40.0.2
run 2 intruder web --ip 10.40.0.3
assert_allowed 2 friend tcp 10.40.0.10 80

# Pings 100 times per second throughout. Not one may be answered.
inside 2 intruder ping -n -i 0.01 10.40.0.10 >"$WORK/pings" 2>&1 &

wait_for_preferred_transports
lab plugin 1 disable -f
assert_allowed 2 friend tcp 10.40.0.10 80
# Host 1 cannot learn that the address has a new holder.
d 2 rm -f friend >/dev/null
run 2 heir web --ip 10.40.0.2
assert_denied 2 heir tcp 10.40.0.10 80
lab plugin 1 enable
run 2 friend web --ip 10.40.0.4
assert_allowed_again 2 friend tcp 10.40.0.10 80
assert_denied 2 heir tcp 10.40.0.10 80

lab dockerd 1 restart
assert_allowed_again 2 friend tcp 10.40.0.10 80

# A real power cut has no such moment, but when a lab host is killed, the kernel removes the rules
# of its namespaces a few milliseconds before their devices.
on 2 pkill -STOP -x ping
lab poweroff 1
on 2 pkill -CONT -x ping
lab poweron 1
assert_allowed_again 2 friend tcp 10.40.0.10 80

d 1 restart -t 0 db >/dev/null
assert_allowed 2 friend tcp 10.40.0.10 80
d 1 network disconnect web db
d 1 network connect --ip 10.40.0.10 web db
assert_allowed 2 friend tcp 10.40.0.10 80
on 2 pkill -INT -x ping
wait_for 5 grep -q 'packets transmitted' "$WORK/pings"
assert_contains "$(tail -n 3 "$WORK/pings")" ' 0 received'

# Another program deletes or flushes the table.
has_rules() { on 1 ip netns exec weave nft list chain bridge weave-policy forward | matches vmap; }
for verb in delete flush; do
  on 1 ip netns exec weave nft $verb table bridge weave-policy
  wait_for 5 has_rules
done
assert_denied 2 intruder tcp 10.40.0.10 80

d 2 create --name made lab >/dev/null
d 2 commit --change "LABEL com.docker.compose.project=shop com.docker.compose.service=api $ALLOW=* works.weave.audit=true" made lab >/dev/null
run 2 impostor web --ip 10.40.0.5
assert_denied 2 impostor tcp 10.40.0.10 80
network 2 closed --subnet 10.41.0.0/16 -o "$ALLOW=friend:80"
server 2 inherits closed --ip 10.41.0.10
d 2 network connect closed friend
assert_allowed 2 friend tcp 10.41.0.10 80
assert_denied 2 friend tcp 10.41.0.10 81

# The same network without the option.
network 1 closed --subnet 10.41.0.0/16
wait_for 5 has_warning 1 policy-differs 'applies that of the other hosts: `friend:80`'
d 1 network rm closed >/dev/null
network 1 closed --subnet 10.41.0.0/16 -o "$ALLOW=*"
run 1 stray closed --ip 10.41.0.20
wait_for 5 has_warning 1 policy-differs "the option $ALLOW of network closed"
d 1 rm -f stray >/dev/null
d 1 network rm closed >/dev/null
wait_for 10 has_no_warning 1 policy-differs 'of network closed'
