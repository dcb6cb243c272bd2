#!/usr/bin/env bash
# nginx with `resolver 127.0.0.11` follows a backend to another host. Whatever happens to the daemon,
# Docker's own names resolve again within seconds, also from nginx's fixed source port. Nothing is left behind.
. "$(dirname "$0")/../../lib/names.sh"
trust_underlay

mesh_up 2
serve_external_names
local_network 2 web 10.40

backend() { # N NAME
  d "$1" run -d --name "$2" --network web --stop-signal KILL lab \
    sh -c "echo $2 on host$1 >/tmp/index.html; exec httpd -f -h /tmp" >/dev/null
}
page() { in_container 1 proxy curl -sf --max-time 10 -H "Host: $1" http://127.0.0.1; } # BACKEND
docker_answers() {
  wait_for 6 prints $EXTERNAL resolves 1 proxy shop
  prints "$(address 1 near web)" resolves 1 proxy near
  prints "NOERROR $(address 1 near web)" in_container 1 proxy python3 -S "$CLIENTS/dns.py" ask 127.0.0.11 near A tcp
  prints $EXTERNAL resolves 1 proxy example.org
}
# Prints the number of the daemon's descriptors that refer to a container's namespace.
held_namespaces() { # NAMESPACE
  on 1 find "/proc/$(daemon_pid 1)/fd" -lname "*${1##*/}" 2>/dev/null | wc -l
}

run 1 proxy web
backend 1 near
backend 1 shop
cat >"$WORK/nginx.conf" <<NGINX
daemon off;
master_process off;
pid $WORK/nginx.pid;
events {}
http {
  $(printf "%s_temp_path $WORK;\n" client_body proxy fastcgi uwsgi scgi)
  access_log off;
  # Docker's own answers would otherwise be cached for ten minutes.
  resolver 127.0.0.11 valid=1s ipv6=off;
  proxy_connect_timeout 2s;
  server {
    listen 80;
    location / { proxy_pass http://\$host; }
  }
}
NGINX
in_container 1 proxy nginx -e "$WORK/nginx.log" -c "$WORK/nginx.conf" &
wait_for 5 prints 'shop on host1' page shop

scenario "the backend moves"
d 1 rm -f shop >/dev/null
backend 2 shop
wait_for 5 prints 'shop on host2' page shop

scenario "the daemon is killed, and its supervisor cannot restart it"
daemon=$(daemon_pid 1)
supervisor=$(on 1 ps -o ppid= -p "$daemon")
on 1 kill -STOP $supervisor
kill_daemon 1
wait_for 5 prints '' in_container 1 proxy ss -wanH
docker_answers
wait_for 5 prints 'near on host1' page near
on 1 kill -CONT $supervisor
wait_for 10 prints 'shop on host2' page shop

scenario "the daemon hangs"
wait_for 5 prints "$(address 2 shop web)" resolves 1 proxy shop
signal_plugin 1 STOP
docker_answers
wait_for 5 prints 'near on host1' page near
signal_plugin 1 CONT
wait_for 10 prints 'shop on host2' page shop

scenario "the plugin is disabled"
lab plugin 1 disable -f
docker_answers
lab plugin 1 enable
wait_for 10 prints "$(address 2 shop web)" resolves 1 proxy shop
on 1 kill "$(<"$WORK/nginx.pid")"

scenario "another container floods and stalls its queries"
run 1 noisy web
in_container 1 noisy python3 -S "$CLIENTS/dns.py" flood 127.0.0.11 "$WORK/flooding" &
wait_for 5 test -e "$WORK/flooding"
wait_for 3 prints "$(address 2 shop web)" resolves 1 proxy shop
wait_for 3 prints $EXTERNAL resolves 1 proxy example.org
rm "$WORK/flooding"
wait $!

scenario "a container with a slow firewall gets a thread of its own"
in_container 1 noisy nft -f - <<END
table ip slow {
  chain rules { $(printf 'meta mark 1 counter; %.0s' $(seq 500)) }
  chain many { $(printf 'jump rules; %.0s' $(seq 1000)) }
  chain output { type filter hook output priority 0; udp sport 53 jump many; ip saddr 127.0.0.11 jump many; }
}
END
is_isolated() { resolves 1 noisy shop && on 1 sh -c "cat /proc/$(daemon_pid 1)/task/*/comm" | matches dns-isolated; }
wait_for 30 is_isolated
wait_for 3 prints "$(address 2 shop web)" resolves 1 noisy shop
in_container 1 noisy nft delete table ip slow

scenario "a container that leaves keeps nothing of ours, and we keep nothing of it"
sandbox=$(d 1 inspect -f '{{.NetworkSettings.SandboxKey}}' noisy)
wait_for 3 prints 1 held_namespaces "$sandbox"
d 1 network disconnect web noisy
has_no_table() {
  local tables
  tables=$(in_container 1 noisy nft list tables) && [[ $tables != *weave* ]]
}
wait_for 5 has_no_table
wait_for 3 prints 0 held_namespaces "$sandbox"
d 1 network connect web noisy
wait_for 3 prints "$(address 2 shop web)" resolves 1 noisy shop
clean_host 1
wait_for 5 prints 0 value 1 '{{.dns.intercepted_containers}}'
wait_for 5 prints 0 held_namespaces "$sandbox"
