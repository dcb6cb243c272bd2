#!/usr/bin/env bash
# A container keeps its project when its image is removed, also across a reboot. If the daemon never
# saw the image, the container has no project, and status says so.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
export COMPARE_TRACE=1

mesh_up 1
network 1 web --subnet 10.40.0.0/16 -o "$ALLOW=./*"
server 1 db web --ip 10.40.0.10 --restart always $(member_of shop/db)

d 1 create --name made lab >/dev/null
create_from_own_image() { # NAME
  d 1 commit --change "LABEL built=$1" made "$1" >/dev/null
  d 1 create --name "$1" --network web --stop-signal KILL $(member_of shop/2048) "$1" >/dev/null
}
create_from_own_image seen
d 1 start seen >/dev/null
assert_allowed 1 seen tcp 10.40.0.10 80
wait_for 10 on 1 grep -q "$(d 1 inspect -f '{{.Image}}' seen)" /var/lib/weave/image-labels.json
d 1 stop seen >/dev/null

# A running daemon also looks at containers that have never started.
lab plugin 1 disable -f
create_from_own_image unseen
d 1 rmi -f $(d 1 inspect -f '{{.Image}}' seen unseen) >/dev/null
lab plugin 1 enable

lab reboot 1
wait_for 30 d 1 start seen unseen
assert_allowed_again 1 seen tcp 10.40.0.10 80
wait_for 10 has_warning 1 policy-labels 'the image of container unseen was removed'
assert_denied 1 unseen tcp 10.40.0.10 80
d 1 rm -f unseen >/dev/null
wait_for 10 has_no_warning 1 policy-labels 'the image of container'
