#!/usr/bin/env bash
# Runs the nginx example of examples/README.md with the real nginx, and looks for the client's
# address in its access log. Host 1 has no container, and host 3 is behind a NAT.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/nginx.sh"
. "$LIB/publish.sh"
. "$LIB/readme.sh"
document=$REPO/examples/README.md
HOME_ADDRESS=10.9.0.3

is_logged() { # ADDRESS N: a request to the address appears in the log of host N
  local path=/$RANDOM$RANDOM
  outside curl -sf --noproxy '*' --max-time 5 "http://$1$path" || return 1
  wait_for 5 has_log_line "$2" "^$CLIENT .*GET $path "
}
has_log_line() { d "$1" logs "$(d "$1" ps -q -f name=nginx)" | matches "$2"; } # N PATTERN

lab_up 3
outside_up
cp -rT "$REPO/examples" "$WORK/examples"
for number in 2 3; do
  nginx_image $number
  on $number sh -c "echo $UNDERLAY.1 host1 >>/etc/hosts"
done
on 1 sh -c "echo $UNDERLAY.2 host2 >>/etc/hosts"

# The other hosts cannot connect to host 3. The client can, as if it were in the same home.
router sh -ec 'ip link set host3 nomaster; ip address add 10.9.0.1/24 dev host3'
on 3 sh -ec "ip address flush dev eth0; ip address add $HOME_ADDRESS/24 dev eth0; ip route add default via 10.9.0.1"
router nft 'add table ip home
  add chain ip home out { type nat hook postrouting priority 100; }; add rule ip home out iif host3 oif br0 masquerade
  add chain ip home in { type filter hook forward priority 0; }; add rule ip home in iif br0 oif host3 ct state new drop'

# Debian 12 has Compose 1, which is a separate command and does not set the variable.
typed() { # N COMMAND
  local command=${2/docker compose/COMPOSE_PROJECT_NAME=site docker-compose}
  # A host cannot enter another.
  [[ $command != *'$(ssh '* ]] || command=${command/'$(ssh host1 weave password)'/$(weave 1 password)}
  on "$1" bash -c "cd '$WORK/examples'; PATH='$BUNDLE/rootfs':\$PATH; $command"
}

readme_follow 'Publish nginx on every host'
for address in $UNDERLAY.1 $UNDERLAY.2 $HOME_ADDRESS; do wait_for 30 is_logged $address 3; done
wait_for 5 lists_port 1 '80/tcp site/nginx 1/1 host1 host2 host3'

readme_follow 'Add a replica'
wait_for 10 lists_port 2 '80/tcp site/nginx 2/2 host1 host2 host3'
wait_for 10 is_logged $UNDERLAY.2 2
wait_for 10 is_logged $HOME_ADDRESS 3
for number in 2 3; do clean_host $number; done
launch_down
