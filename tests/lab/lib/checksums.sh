# Checks that bulk data arrives unchanged. Source after hosts.sh.
# shellcheck shell=bash

# Sends 20 MB of random data from a container on host N to port 7002 at ADDRESS, which must lead to
# a container on host M, and compares the checksums.
assert_intact() { # N SENDER M RECEIVER ADDRESS
  local sent receiver
  d "$3" exec "$4" sh -c 'socat -u -b 1048576 TCP6-LISTEN:7002,ipv6only=0,reuseaddr - | sha256sum' >"$WORK/received" &
  receiver=$!
  sent=$(d "$1" exec "$2" sh -ec 'head -c 20000000 /dev/urandom >/tmp/data
    socat -u -b 1048576 OPEN:/tmp/data "TCP:$0:7002,retry=100,interval=0.2,connect-timeout=2"; sha256sum </tmp/data' "$5")
  wait $receiver
  assert_eq "$(<"$WORK/received")" "$sent" "the checksum of what $2 has sent to $4"
}
