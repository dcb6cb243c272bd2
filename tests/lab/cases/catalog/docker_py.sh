#!/usr/bin/env bash
# The Docker SDK for Python lists, filters and follows the catalog.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"

python=$("$CLIENTS/python.sh")
mesh_up 2
local_network 2 web 10.40 -o "$CATALOG=site."
run 2 shop web --label site.name=shop
run 2 blog web --label site.name=blog
wait_for 10 prints 'blog shop' listed 1

on 1 "$python" -u - "unix://$SOCKET" >"$WORK/output" <<'END' &
import docker, sys
client = docker.DockerClient(sys.argv[1], version="auto")
print(*(one.name for one in client.containers.list(filters={"label": "site.name=shop"})))
for event in client.events(decode=True):
    print(event["Action"])
    if event["Action"] == "die":
        gone = client.containers.get(event["id"])
        print(gone.name, gone.status)
        break
END
client=$!
wait_for 20 grep -qx start "$WORK/output"
d 2 stop blog >/dev/null
wait $client
assert_eq "$(xargs <"$WORK/output")" 'shop start die blog exited'
