#!/usr/bin/env bash
# MIT Kerberos names a server after the reverse lookup of its address, also under a suggested label.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

# An installed KDC would start at every boot.
ROOT=$WORK/kerberos
"$LIB/../host/unpack.sh" --dependencies bookworm "$ROOT" krb5-kdc krb5-admin-server busybox-static
mkdir -p "$ROOT/tmp"
echo 'hosts: files dns' >"$ROOT/etc/nsswitch.conf"
cat >"$ROOT/etc/krb5.conf" <<END
[libdefaults]
default_realm = CORP.EXAMPLE
udp_preference_limit = 1
[realms]
CORP.EXAMPLE = {
  kdc = db.corp.example
  database_name = /tmp/principal
  key_stash_file = /tmp/stash
}
END
chroot "$ROOT" kdb5_util create -s -P lab >/dev/null
for principal in user HTTP/sql01.corp.example; do chroot "$ROOT" kadmin.local -p root addprinc -pw lab $principal; done

mesh_up 1
internet_up
network 1 web --internal --subnet 10.40.0.0/16
tar -C "$ROOT" -c --exclude usr/share . | d 1 import - kerberos >/dev/null
outside chroot "$ROOT" krb5kdc -n >/dev/null 2>&1 &

gets_ticket() { # LABEL
  d 1 run --rm --name client --network web --label "$EGRESS=$1" kerberos \
    busybox sh -c 'echo lab | kinit user && kvno -S HTTP vip.corp.example'
}

wait_for 20 gets_ticket '*'
label=$(weave 1 policy suggest | sed -n "s/^# client: --label '$EGRESS=\(.*\)'/\1/p")
wait_for 10 gets_ticket "$label"
wait_for 10 gets_ticket 'private db.corp.example:88, private vip.corp.example:443'
