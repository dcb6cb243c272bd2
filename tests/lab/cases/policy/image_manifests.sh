#!/usr/bin/env bash
# An image's labels grant nothing, and the user's own work, also where the containerd image store
# describes another manifest than the container's, or none.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"
. "$LIB/catalog.sh"

mesh_up 1
lab registry
internet_up
network 1 web --internal --subnet 10.40.0.0/16 -o "$CATALOG=traefik."
server 1 db web --ip 10.40.0.10 --label "$ALLOW=shop/app"

OWN=$(dpkg --print-architecture)
GRASPING='{"works.weave.egress": "*", "works.weave.publish": "8001:80", "traefik.enable": "true",
  "com.docker.compose.project": "shop", "com.docker.compose.service": "app"}'
"$LIB/../host/image.sh" "$WORK/image.tar"
push() { on 1 python3 -S "$CLIENTS/push_image.py" "$@" <"$WORK/image.tar"; } # as for push_image.py

# The containers `IMAGE` and `IMAGE-own` run the same image, and only the second has labels of its own.
create_pair() { # IMAGE [ARGS...]
  d 1 create --name "$1" --network web "${@:2}" "127.0.0.1:5000/$1" >/dev/null
  d 1 create --name "$1-own" --network web --label "$EGRESS=api.example:7000" --label traefik.enable=yes \
    --label com.docker.compose.config-hash=1 "${@:2}" "127.0.0.1:5000/$1" >/dev/null
}

check_pair() { # IMAGE
  d 1 start "$1" "$1-own" >/dev/null
  assert_connects 1 "$1-own" TCP4:api.example:7000
  assert_allowed 1 "$1-own" tcp 10.40.0.10 80
  wait_for 10 prints "$1-own" listed 1
  trace_exits_with 0 1 shop/app db:80

  assert_prohibited 1 "$1" "TCP4:$EVIL:7000"
  assert_denied 1 "$1" tcp 10.40.0.10 80
  assert_omits 8001 weave 1 status ports
  d 1 rm -f "$1-own" >/dev/null
  trace_exits_with 2 1 shop/app db:80
  d 1 rm -f "$1" >/dev/null
}

scenario 'the host already has the layer'
push shared shared "$OWN=$GRASPING"
create_pair shared
check_pair shared

# The files are those of the host's platform, so they run under any name.
scenario 'the container runs the second of two platforms'
push second own "$OWN={}" "s390x=$GRASPING"
d 1 pull -q 127.0.0.1:5000/second >/dev/null
create_pair second --platform linux/s390x
check_pair second

scenario 'the host has only a foreign platform, and the image is removed before the first start'
push foreign own "$OWN={}" "s390x=$GRASPING"
create_pair foreign --platform linux/s390x
image=$(d 1 inspect -f '{{.Image}}' foreign)
wait_for 10 on 1 grep -q "$image" /var/lib/weave/image-labels.json
d 1 rmi -f "$image" >/dev/null
kill_and_replace_daemon 1
check_pair foreign

scenario 'enormous labels keep only their own container from starting'
for key in {1..90}; do printf 'key%s=%050000d\n' "$key" 0; done >"$WORK/labels"
run 1 enormous none --label-file "$WORK/labels"
kill_and_replace_daemon 1
wait_for 30 has_warning 1 docker-slow 'all containers: enormous'
assert_refused 'exceed 4 MiB' run 1 refused web --label-file "$WORK/labels"
create_pair shared
check_pair shared
assert_nothing_got_out
