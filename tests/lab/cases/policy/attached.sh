#!/usr/bin/env bash
# Labels also protect containers that the API proxy or `weave attach` connects, and status warns
# about labels that have no effect.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
. "$LIB/proxy.sh"

launch_up 1
wait_for 5 p 1 version
p 1 run -d --name friend lab >/dev/null
p 1 run -d --name intruder lab >/dev/null
p 1 run -d --name proxied -e WEAVE_CIDR=10.32.9.1/12 --label "$ALLOW=friend" lab >/dev/null
run 1 attached bridge --label "$ALLOW=friend"
wait_for 5 has_warning 1 'has no effect on container attached'
weave 1 attach 10.32.9.2/12 attached
wait_for 5 has_no_warning 1 'has no effect'
for address in 10.32.9.1 10.32.9.2; do
  wait_for 5 reaches 1 friend $address
  reaches_not 1 intruder $address
done

d 1 rename friend former
d 1 rename intruder friend
wait_for 5 reaches 1 friend 10.32.9.1
reaches_not 1 former 10.32.9.1

run 1 bad none --label "$ALLOW="
assert_exit 1 "invalid label $ALLOW" weave 1 attach bad
d 1 network create --label "$ALLOW=friend" mislabelled >/dev/null
wait_for 5 has_warning 1 'has no effect on network mislabelled'
launch_down
