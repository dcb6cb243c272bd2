#!/usr/bin/env bash
# No address is allocated twice when daemons are killed while three hosts allocate at full speed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
trust_underlay

mesh_up 3 IPALLOC_RANGE=10.128.0.0/9
for number in 1 2 3; do wait_for 8 weave $number prime; done
# Of these 4,194,304 addresses, one host initially owns 2,796,202 and another the rest. The third
# receives the last 131,072 of either. The specific addresses lie elsewhere: after a restart, a request
# for one succeeds if no container has it, even if a client does.
ipam_network 3 web --subnet 10.128.0.0/10
AT_MOST=500000

# These clients request addresses on the plugin socket until a file is removed. Some requests are
# for a specific address, which may have to be transferred from its owner.
cat >"$WORK/clients.py" <<'PY'
import glob, http.client, json, os, socket, sys, threading, time
until, out, host = sys.argv[1:]
lock = threading.Lock()
class Plugin(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(10)
        self.sock.connect(glob.glob("/run/docker/plugins/*/weave.sock")[0])
def ask(client):
    plugin, pool, asked = None, None, 0
    while os.path.exists(until):
        try:
            plugin = plugin or Plugin("plugin")
            asked += 1
            chosen = f"10.{180 + int(host[-1])}.{client * 64 + asked // 25600}.{asked // 100 % 256}" if asked % 100 == 0 else ""
            body = {"AddressSpace": "weavelocal", "Pool": "10.128.0.0/10"} if not pool else {"PoolID": pool, "Address": chosen}
            plugin.request("POST", "/IpamDriver.RequestPool" if not pool else "/IpamDriver.RequestAddress", json.dumps(body))
            answer = json.loads(plugin.getresponse().read())
            if not pool:
                pool = answer.get("PoolID")
            elif "Address" in answer:
                with lock, open(out, "a") as file:
                    now = time.time()
                    file.write(f"{now} {now} {answer['Address'].split('/')[0]} {host} client\n")
        except (OSError, IndexError, ValueError, http.client.HTTPException):
            plugin = None
threads = [threading.Thread(target=ask, args=(client,)) for client in range(4)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
PY
touch "$WORK/until"
rm -f "$WORK"/granted*
pids=()
for number in 1 2 3; do
  on $number python3 "$WORK/clients.py" "$WORK/until" "$WORK/granted$number" "host$number" & pids+=($!)
done
containers() { # N: starts containers in a loop
  local begin given
  while [[ -e $WORK/until ]]; do
    begin=$EPOCHREALTIME
    given=$(d "$1" run --rm --network web lab ip -o -4 addr show eth0 2>/dev/null | awk '{print $4}') || continue
    echo "$begin $EPOCHREALTIME ${given%/*} host$1 container" >>"$WORK/containers"
  done
}
rm -f "$WORK/containers"
containers 1 & pids+=($!)
containers 2 & pids+=($!)
for ((round = 1; round <= 6; round++)); do
  sleep 1
  kill_daemon $((round % 3 + 1))
  wait_for 20 daemon_responds $((round % 3 + 1))
done
# Only every hundredth request is for a specific address.
has_chosen() { grep -q " 10\.$((180 + $1))\." "$WORK/granted$1"; }
for number in 1 2 3; do wait_for 20 has_chosen $number; done
rm "$WORK/until"
wait "${pids[@]}"
cat "$WORK"/granted* >"$WORK/granted"
echo "$(wc -l <"$WORK/granted") addresses granted over 6 kills, $(wc -l <"$WORK/containers") containers ran"
for number in 1 2 3; do
  assert_at_most "$(wc -l <"$WORK/granted$number")" $AT_MOST "addresses granted on host$number"
done
# Containers release their addresses, whereas a client holds its own until the daemon notices that no
# container uses them. That takes at least 40 s. Each line starts with the earliest and the latest
# time at which the address was granted.
twice=$(LC_ALL=C sort -n "$WORK/granted" "$WORK/containers" |
  awk '$3 in held && $2 - held[$3] < 30 {print} $5 == "client" {held[$3] = $1}')
[[ -z $twice ]] || fail "$(wc -l <<<"$twice") addresses allocated twice, for example: ${twice%%$'\n'*}"
for number in 1 2 3; do no_conflicts $number || fail "$(ipam $number .ipam.conflicts)"; done
