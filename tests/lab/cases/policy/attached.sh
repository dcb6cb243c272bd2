#!/usr/bin/env bash
# Labels also protect containers that the API proxy or `weave attach` connects, and status warns
# about labels that have no effect, or only a partial one.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
. "$LIB/proxy.sh"

launch_up 1
wait_for 5 p 1 version
p 1 run -d --name friend lab >/dev/null
p 1 run -d --name intruder lab >/dev/null
p 1 run -d --name proxied -e WEAVE_CIDR=10.32.9.1/12 --label "$ALLOW=friend" lab >/dev/null
run 1 attached bridge --label "$ALLOW=friend"
wait_for 5 has_warning 1 policy-gap 'has no effect on container attached'
weave 1 attach 10.32.9.2/12 attached
wait_for 5 has_no_warning 1 policy-gap 'has no effect'
wait_for 5 has_warning 1 policy-gap 'only partly protects container attached: it is open on the bridge network bridge'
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
wait_for 5 has_warning 1 label-unknown 'has no effect on network mislabelled'

assert_refused "did you mean $ALLOW?" network 1 mistyped -o works.weave.alow=none
assert_refused 'did you mean encrypted?' network 1 mistyped -o encrypt
for key in works.weave.alow Works.Weave.Allow weave.allow; do
  assert_refused "unknown label $key; did you mean $ALLOW?" d 1 run --rm --network weave --label $key=none lab true
done
assert_refused 'did you mean works.weave.multicast?' \
  d 1 run --rm --network name=weave,driver-opt=works.weave.multicats=true lab true
run 1 mistyped bridge --label works.weave.alow=none
assert_exit 1 "did you mean $ALLOW?" weave 1 attach mistyped
wait_for 5 has_warning 1 label-unknown 'the label works.weave.alow has no effect on container mistyped'

# Gaps come and go with the containers' configuration.
has_gaps() { [[ $(value 1 '{{range .policy.gaps}}{{.container}} {{end}}' | xargs) == "$1" ]]; } # NAMES
d 1 rm -f proxied attached >/dev/null
run 1 db weave --label "$ALLOW=friend"
wait_for 5 has_gaps ''
d 1 network connect mislabelled db
wait_for 5 has_gaps db
assert_contains "$(weave 1 status)" 'partly on 1; gaps at db'
wait_for 10 has_warning 1 start-refused 'container db'
d 1 network disconnect mislabelled db
wait_for 5 has_gaps ''

# Whichever network Docker connects first, a container that would be open on one does not start.
for networks in 'weave mislabelled' 'mislabelled weave'; do
  read -r first second <<<"$networks"
  d 1 create --name open --network "$first" --label "$ALLOW=friend" lab >/dev/null
  d 1 network connect "$second" open
  assert_refused 'also on the bridge network mislabelled' d 1 start open
  assert_refused 'also on the bridge network mislabelled' d 1 start open
  d 1 rm open >/dev/null
done
d 1 create --name accepted --network weave --label "$ALLOW=friend" --label works.weave.trusted=true lab >/dev/null
d 1 network connect mislabelled accepted
d 1 start accepted >/dev/null
wait_for 5 has_gaps accepted
wait_for 5 has_no_warning 1 policy-gap 'partly protects'
d 1 rm -f accepted >/dev/null

run 1 published weave --label "$ALLOW=friend" -p 8080:80
wait_for 5 has_gaps published
run 1 sidecar container:db --label "$ALLOW=none"
wait_for 5 has_warning 1 policy-gap 'has no effect on container sidecar: it uses the network namespace of db'
run 1 direct host --label "$ALLOW=none"
wait_for 5 has_warning 1 policy-gap "has no effect on container direct: it uses the host's"

d 1 rm -f direct sidecar published mistyped >/dev/null
d 1 network rm mislabelled >/dev/null
for text in 'has no effect' 'did you mean' 'only partly'; do
  wait_for 10 has_no_warning 1 any "$text"
done
launch_down
