#!/usr/bin/env bash
# MariaDB admits a new container on another host by its reverse name, at its first connection. It would
# cache a missing name, and refuse every later container with that address.
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/egress.sh"

ROOT=$WORK/mariadb
"$LIB/../host/unpack.sh" --dependencies bookworm "$ROOT" mariadb-server-core mariadb-client-core busybox-static
mkdir -p "$ROOT"/{tmp,data/mysql}
echo 'hosts: files dns' >"$ROOT/etc/nsswitch.conf"
echo 'root:x:0:0::/:' >"$ROOT/etc/passwd"
cat >"$ROOT/etc/my.cnf" <<END
[mariadbd]
user = root
datadir = /data
socket = /tmp/socket
innodb = off
default_storage_engine = Aria
END
{ echo 'use mysql;'; cat "$ROOT/usr/share/mysql/mysql_system_tables.sql"; } | chroot "$ROOT" mariadbd --bootstrap

is_ready() { d 1 logs db 2>&1 | matches 'ready for connections'; }

# Starts the server on host 1, and sets `addresses`. Its only account is for the clients in DOMAIN.
start_server() { # NETWORK DOMAIN [ARGS...]
  d 1 rm -f db >/dev/null 2>&1
  echo "create user app@'client%.$2';" >"$WORK/init.sql"
  d 1 run -d --name db --network "$1" -v "$WORK/init.sql:/init.sql" "${@:3}" mariadb mariadbd --init-file /init.sql >/dev/null
  wait_for 20 is_ready
  addresses=$(d 1 inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}' db)
}

# Each client asks for a new address, which the server has not cached.
assert_admits() { # NETWORK PREFIX PREFIX6
  local address
  for address in $addresses $addresses; do
    last=$((${last:-100} + 1))
    d 2 run --rm --runtime late --name client$last --network "$1" --ip "$2.$last" --ip6 "$3:$last" mariadb \
      mariadb -h "$address" -u app -Ne 'select user()'
  done
}

dns_up 2
internet_up
for number in 1 2; do tar -C "$ROOT" -c . | d $number import - mariadb >/dev/null; done

# With this runtime, Docker reports a container a second after its start, as on a busy host.
printf '#!/bin/sh\nrunc "$@" || exit\ncase " $* " in *" start "*) sleep 1 ;; esac\n' >"$WORK/late-runc"
chmod +x "$WORK/late-runc"
lab dockerd 2 restart --add-runtime "late=$WORK/late-runc"
mesh_ready 2

scenario 'a local network'
local_network 2 web 10.41 --ipv6 --subnet fd41::/64
start_server web web
assert_admits web 10.41.2 fd41:

scenario 'the weaveDNS server'
echo 'nameserver 172.17.0.1' >"$WORK/resolv.conf"
start_server web weave.local -v "$WORK/resolv.conf:/etc/resolv.conf"
assert_admits web 10.41.2 fd41:

scenario 'outbound policy'
local_network 2 closed 10.42 --internal --ipv6 --subnet fd42::/64
start_server closed closed --label $EGRESS=api.example
assert_admits closed 10.42.2 fd42:

scenario 'a swarm network'
for number in 1 2; do clean_host $number; done
swarm_make 2
for number in 1 2; do
  wait_for 40 has_scope $number global
  wait_for 40 plugin_known_to_swarm $number
done
network 1 shop --attachable --ipam-driver "$PLUGIN" --subnet 10.43.0.0/24 --ipv6 --subnet fd43::/64
run 2 keeps-shop shop
start_server shop shop
assert_admits shop 10.43.0 fd43:

scenario 'a task that is not healthy yet'
d 1 service create -d --no-resolve-image --name client --network shop --constraint node.hostname==host2 \
  --restart-condition none --health-cmd false --health-interval 1h mariadb mariadb -h db -u app -Ne 'select user()' >/dev/null
task_is_admitted() { d 2 logs "$(d 2 ps -aqf name=client.1)" | matches '^app@client\.1\..*\.shop$'; }
wait_for 20 task_is_admitted
d 1 service rm client >/dev/null

scenario 'outbound policy on a swarm network'
network 1 vault --attachable --ipam-driver "$PLUGIN" --internal --subnet 10.44.0.0/24 --ipv6 --subnet fd44::/64
run 2 keeps-vault vault
start_server vault vault --label $EGRESS=api.example
assert_admits vault 10.44.0 fd44:
