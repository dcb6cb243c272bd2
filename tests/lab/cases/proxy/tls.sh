#!/usr/bin/env bash
# The proxy inherits TLS settings from dockerd's command line, environment or configuration file, or
# takes them explicitly. It requires client certificates and reloads renewed certificates.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

lab_up 1
on 1 mkdir -p /etc/docker/tls/client /etc/docker/tls/stranger
certificate() { # DIR NAME KIND CA: signed by DIR/CA.pem
  on 1 bash -ec "cd /etc/docker/tls
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj '/CN=$2' -keyout '$1/key.pem.new' -out request 2>/dev/null
    openssl x509 -req -in request -CA '$4.pem' -CAkey '$4.key' -CAcreateserial -days 2 -out '$1/cert.pem.new' 2>/dev/null \
      -extfile <(printf 'extendedKeyUsage=$3\nsubjectAltName=DNS:host1,IP:127.0.0.1,IP:$UNDERLAY.1\n')
    mv '$1/key.pem.new' '$1/key.pem'; mv '$1/cert.pem.new' '$1/cert.pem'; cp ca.pem '$1/' 2>/dev/null || true"
}
for ca in ca other; do
  on 1 openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj "/CN=$ca" -keyout /etc/docker/tls/$ca.key \
    -out /etc/docker/tls/$ca.pem 2>/dev/null
done
certificate . host1 serverAuth ca
certificate client client clientAuth ca
certificate stranger stranger clientAuth other
files='--tlscacert=/etc/docker/tls/ca.pem --tlscert=/etc/docker/tls/cert.pem --tlskey=/etc/docker/tls/key.pem'
socket=unix:///var/run/weave/weave.sock

t() { # ARGS...: docker with the client's certificate, through the proxy
  on 1 env DOCKER_CERT_PATH=/etc/docker/tls/client docker --tlsverify -H tcp://$UNDERLAY.1:12375 "$@"
}
as() { # DIR ARGS...: the same with the certificate in DIR
  on 1 env DOCKER_CERT_PATH=/etc/docker/tls/"$1" docker --tlsverify -H tcp://$UNDERLAY.1:12375 "${@:2}"
}
only_clients_with_certificates() {
  assert_contains "$(weave 1 status proxy)" 'serving tcp://0.0.0.0:12375 with TLS'
  assert_contains "$(weave 1 status proxy)" "serving $socket"
  assert_eq "$(seq 100000 | t run -i --rm lab sh -c 'sleep 0.2; md5sum')" "$(seq 100000 | md5sum)" 'input of run -i'
  assert_refused 'certificate' as stranger version
  assert_refused 'certificate' on 1 curl -sS --cacert /etc/docker/tls/ca.pem https://$UNDERLAY.1:12375/_ping
  assert_contains "$(on 1 curl -s http://$UNDERLAY.1:12375/_ping)" 'this port requires TLS'
}

scenario 'settings from the command line'
# The listener type follows the launching client's DOCKER_HOST.
lab dockerd 1 restart --host unix:///run/docker.sock --host tcp://0.0.0.0:2376 --tlsverify $files
on 1 env DOCKER_HOST=tcp://host1:2376 timeout 300 "$WEAVE" launch >/dev/null
wait_for 15 has_weave_network 1
wait_for 10 t version
only_clients_with_certificates

scenario 'the proxy accepts the same clients as Docker'
# The proxy accepts the same clients as Docker, including X.509 v1 certificates (the default of
# `openssl x509`) and the CA's own certificate.
on 1 bash -ec 'cd /etc/docker/tls; mkdir version1 authority; cp ca.pem authority/cert.pem; cp ca.key authority/key.pem
  openssl req -newkey rsa:2048 -nodes -subj /CN=version1 -keyout version1/key.pem 2>/dev/null |
    openssl x509 -req -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out version1/cert.pem 2>/dev/null'
for tls in 1.2 1.3; do
  for client in client version1 authority; do
    for port in 2376 12375; do
      answer=$(on 1 curl -sS -m 20 --cacert /etc/docker/tls/ca.pem --cert /etc/docker/tls/$client/cert.pem \
        --key /etc/docker/tls/$client/key.pem --tlsv$tls --tls-max $tls https://$UNDERLAY.1:$port/_ping 2>&1) || true
      assert_eq "$answer" OK "port $port, client '$client', TLS $tls"
    done
  done
done
log_contains 1 "TLS handshake with a Docker API client failed"

scenario 'half-closed streams, errors and large bodies pass through TLS'
t run -d --name c1 lab >/dev/null
assert_eq "$(seq 300000 | t exec -i c1 sh -c 'sleep 0.2; md5sum')" "$(seq 300000 | md5sum)" 'input of exec -i'
on 1 bash -c "head -c 50000000 /dev/urandom >'$WORK/big'"
sum=$(on 1 md5sum "$WORK/big" | cut -d' ' -f1)
t cp "$WORK/big" c1:/tmp/big
assert_eq "$(t cp c1:/tmp/big - | tar -xO | md5sum | cut -d' ' -f1)" "$sum" 'copied in and out'
assert_refused 'No such container' t start nobody

scenario '`weave env` and `weave config` set and restore the TLS options'
environment=$(on 1 env DOCKER_HOST=tcp://host1:2376 "$WEAVE" env)
assert_contains "$environment" 'DOCKER_HOST=tcp://host1:12375'
assert_contains "$environment" DOCKER_TLS_VERIFY=1
assert_eq "$(on 1 env DOCKER_HOST=tcp://host1:2376 "$WEAVE" config)" '-H=tcp://host1:12375 --tlsverify'
assert_eq "$(on 1 env DOCKER_HOST=tcp://host1:2376 DOCKER_CERT_PATH=/etc/docker/tls/client bash -c \
  "eval \"\$($WEAVE env)\"; docker ps --format '{{.Names}}' | sort | tr '\n' ' '; eval \"\$($WEAVE env --restore)\"; echo \$DOCKER_HOST \$DOCKER_TLS_VERIFY")" \
  'c1 tcp://host1:2376'
assert_contains "$(on 1 env DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=/etc/docker/tls/client bash -c "eval \"\$($WEAVE env)\"; docker ps")" c1

scenario 'renewal at run time: first only the key, then key and certificate, then the CA'
serial() { on 1 bash -c "openssl s_client -connect $UNDERLAY.1:12375 </dev/null 2>/dev/null | openssl x509 -noout -serial"; }
stream() { t exec c1 sh -c 'sleep 4; echo still here'; }
stream >"$WORK/stream" &
former=$(serial)
on 1 cp /etc/docker/tls/key.pem /etc/docker/tls/key.former
on 1 sh -c 'openssl ecparam -name prime256v1 -genkey -noout >/etc/docker/tls/key.pem'
assert_eq "$(serial)" "$former" 'serial while the key does not match the certificate'
assert_contains "$(weave 1 status proxy)" 'previous certificates: --tlskey=/etc/docker/tls/key.pem'
assert_contains "$(weave 1 status)" 'is still using its previous certificates'
certificate . host1 serverAuth ca
assert_ne "$(serial)" "$former" 'serial numbers after the renewal'
t version >/dev/null
assert_omits previous weave 1 status proxy
wait $!
assert_eq "$(<"$WORK/stream")" 'still here'
on 1 sh -c 'cp /etc/docker/tls/ca.pem /tmp/ca.pem; cp /etc/docker/tls/other.pem /etc/docker/tls/ca.pem'
assert_refused 'certificate' t version
on 1 cp /etc/docker/tls/ca.pem /etc/docker/tls/stranger/ca.pem
assert_contains "$(on 1 curl -sS -k --cert /etc/docker/tls/stranger/cert.pem --key /etc/docker/tls/stranger/key.pem https://$UNDERLAY.1:12375/_ping)" OK
on 1 cp /tmp/ca.pem /etc/docker/tls/ca.pem

scenario 'stalled TLS handshakes do not block other clients'
on 1 python3 - <<PY
import socket, ssl, time
def client():
    s = socket.create_connection(("$UNDERLAY.1", 12375)); s.settimeout(30); return s
silent = [client() for _ in range(100)]
half = client(); half.sendall(b"\x16\x03\x01\x02\x00\x01")
garbage = client(); garbage.sendall(b"\x16\x03\x01\x00\x05hello" + b"x" * 70000)
begin = time.time()
try: assert garbage.recv(100)[:1] in (b"\x15", b"")
except ConnectionResetError: pass
assert time.time() - begin < 9
context = ssl.create_default_context(cafile="/etc/docker/tls/ca.pem")
context.load_cert_chain("/etc/docker/tls/client/cert.pem", "/etc/docker/tls/client/key.pem")
with context.wrap_socket(client(), server_hostname="host1") as s:
    s.sendall(b"GET /_ping HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n")
    got = b""
    while True:
        more = s.recv(1000)
        if not more: break
        got += more
    assert got.endswith(b"OK"), got
begin = time.time()
for s in [half] + silent: assert s.recv(100) == b""
print("silent clients were ended after", round(time.time() - begin, 1), "s")
PY
d 1 rm -f c1 >/dev/null
weave 1 stop >/dev/null

scenario 'settings from the configuration file'
# As in Docker, `tls` alone enables client verification.
lab dockerd 1 stop
on 1 sh -c 'cat >/etc/docker/daemon.json' <<'JSON'
{"tls": true, "tlscacert": "/etc/docker/tls/ca.pem", "tlscert": "/etc/docker/tls/cert.pem", "tlskey": "/etc/docker/tls/key.pem"}
JSON
lab dockerd 1 start --host unix:///run/docker.sock --host tcp://0.0.0.0:2376
launch 1 -H $socket -H tcp://127.0.0.1:12375 >/dev/null
with_certificate() {
  on 1 curl -sf --cacert /etc/docker/tls/ca.pem --cert /etc/docker/tls/client/cert.pem --key /etc/docker/tls/client/key.pem "$1"
}
both_verify() { # Docker and the proxy both require a client certificate
  local port
  for port in 2376 12375; do
    wait_for 10 with_certificate "https://127.0.0.1:$port/_ping"
    if on 1 curl -sf --cacert /etc/docker/tls/ca.pem "https://127.0.0.1:$port/_ping"; then
      fail "port $port serves a client without a certificate"
    fi
  done
}
both_verify
weave 1 stop >/dev/null

scenario "settings from dockerd's environment"
# Settings from dockerd's environment: the certificate path, and verification whenever a TLS flag is
# present.
lab dockerd 1 stop
on 1 rm /etc/docker/daemon.json
for flag in --tls --tls=false; do
  DOCKERD_ENV='DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=/etc/docker/tls' lab dockerd 1 start --host unix:///run/docker.sock \
    --host tcp://127.0.0.1:2376 $flag
  launch 1 -H $socket -H tcp://127.0.0.1:12375 >/dev/null
  both_verify
  weave 1 stop >/dev/null
  lab dockerd 1 stop
done
DOCKERD_ENV='DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=/etc/docker/tls' lab dockerd 1 start --host unix:///run/docker.sock \
  --host tcp://127.0.0.1:2376
launch 1 -H $socket -H tcp://127.0.0.1:12375 >/dev/null
for port in 2376 12375; do wait_for 10 on 1 curl -sf "http://127.0.0.1:$port/_ping"; done
weave 1 stop >/dev/null

scenario '`weave launch` undoes settings that do not work, whereas `docker plugin` keeps them'
enable_with() { # FLAGS
  lab plugin 1 set EXTRA_ARGS="$1"
  lab plugin 1 enable
  wait_for 10 weave 1 status
}

scenario 'without verification, only loopback listeners are allowed unless --proxy-insecure is set'
lab dockerd 1 stop
on 1 sh -c 'cat >/etc/docker/daemon.json' <<'JSON'
{"tlsverify": false, "tlscert": "/etc/docker/tls/cert.pem", "tlskey": "/etc/docker/tls/key.pem"}
JSON
lab dockerd 1 start --host unix:///run/docker.sock --host tcp://0.0.0.0:2376
assert_refused "API proxy on tcp://$UNDERLAY.1:12376" launch 1 -H $socket -H tcp://127.0.0.1:12375 -H tcp://$UNDERLAY.1:12376
enable_with "-H $socket -H tcp://127.0.0.1:12375 -H tcp://$UNDERLAY.1:12376"
wait_for 10 on 1 curl -sf --cacert /etc/docker/tls/ca.pem https://127.0.0.1:12375/_ping
assert_contains "$(weave 1 status proxy)" "not serving tcp://$UNDERLAY.1:12376: any client could become root"
weave 1 stop >/dev/null
launch 1 -H tcp://$UNDERLAY.1:12376 --proxy-insecure >/dev/null
wait_for 10 on 1 curl -sf --cacert /etc/docker/tls/ca.pem https://$UNDERLAY.1:12376/_ping
weave 1 stop >/dev/null
launch 1 -H tcp://127.0.0.1:12375 --no-detect-tls >/dev/null
wait_for 10 on 1 curl -sf http://127.0.0.1:12375/_ping
weave 1 stop >/dev/null

scenario 'explicit settings'
# Symlinks are resolved on the host, and an error only affects its own listener.
on 1 sh -c 'mkdir -p /root/live && ln -sf /etc/docker/tls/cert.pem /root/live/cert.pem'
launch 1 -H $socket -H tcp://127.0.0.1:12375 --tlsverify --tlscacert=/etc/docker/tls/ca.pem --tlscert=/root/live/cert.pem \
  --tlskey=/etc/docker/tls/key.pem >/dev/null
local_client() { on 1 env DOCKER_CERT_PATH=/etc/docker/tls/client docker --tlsverify -H tcp://127.0.0.1:12375 "$@"; }
wait_for 10 local_client version
weave 1 stop >/dev/null
assert_refused nothing.pem \
  launch 1 -H $socket -H tcp://127.0.0.1:12375 --tls --tlscert=/etc/docker/tls/nothing.pem --tlskey=/etc/docker/tls/key.pem
enable_with "-H $socket -H tcp://127.0.0.1:12375 --tls --tlscert=/etc/docker/tls/nothing.pem --tlskey=/etc/docker/tls/key.pem"
wait_for 10 p 1 version
assert_contains "$(weave 1 status proxy)" 'not serving tcp://127.0.0.1:12375: --tlscert=/etc/docker/tls/nothing.pem: cannot read the file'
on 1 rm -rf /root/live
launch_down

scenario 'the same for a plugin configured with `docker plugin set`'
given() { # DIR
  echo "-H $socket -H tcp://$UNDERLAY.1:12375 --tlsverify --tlscacert=$1/ca.pem --tlscert=$1/cert.pem --tlskey=$1/key.pem"
}
lab plugin all install WEAVE_PEERS= "EXTRA_ARGS=$(given /srv/tls)"
wait_for 15 weave 1 status
assert_refused /srv/tls/ca.pem weave 1 launch-proxy
wait_for 5 p 1 version
assert_contains "$(weave 1 status proxy)" '--tlscacert=/srv/tls/ca.pem: cannot read the file'
lab plugin 1 disable -f
lab plugin 1 set "EXTRA_ARGS=$(given /etc/docker/tls)"
lab plugin 1 enable
wait_for 15 t version
weave 1 stop-proxy
