#!/usr/bin/env bash
# Links through the proxy: to containers on the `weave` network, on the default bridge, and both.
# Removing one link keeps the others.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

launch_up 1
p 1 run -d --name db lab >/dev/null
d 1 run -d --name old lab >/dev/null
db=$(address 1 db weave) old=$(address 1 old bridge)
networks() { d 1 inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}' "$1"; }

p 1 run -d --name shop --link db:sql --link db:other lab >/dev/null
assert_eq "$(networks shop)" 'weave '
names 1 shop sql "$db"
reaches 1 shop "$db"
assert_omits SQL_ d 1 exec shop env

# `old` is only on Docker's default bridge.
p 1 run -d --name both --link old --link db:sql lab >/dev/null
assert_eq "$(networks both)" 'bridge weave '
names 1 both old "$old"
names 1 both sql "$db"
for address in $old $db; do reaches 1 both "$address"; done

p 1 rm --link shop/sql >/dev/null
# getent exits with 2 for an unknown name.
assert_eq "$(d 1 exec shop sh -c 'getent hosts sql; echo $?')" 2 'the lookup of a removed link'
names 1 shop other "$db"
reaches 1 shop "$db"
# Docker itself removes links on the default bridge.
p 1 rm --link both/old >/dev/null
assert_omits old d 1 inspect -f '{{json .HostConfig.Links}}' both
launch_down
