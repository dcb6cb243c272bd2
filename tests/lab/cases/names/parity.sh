#!/usr/bin/env bash
# The same containers run once on bridge networks of one host, and once on our networks across three
# hosts. Without any DNS flag or setting, their queries must get the same responses.
. "$(dirname "$0")/../../lib/names.sh"

mesh_up 3
serve_external_names

networks() { # N ARGS...
  d "$1" network create "${@:2}" --ipv6 --subnet 10.41.0.0/24 --subnet fd41::/64 front >/dev/null
  d "$1" network create "${@:2}" --internal --subnet 10.42.0.0/24 back.end >/dev/null
  d "$1" network create "${@:2}" --subnet 10.43.0.0/24 apart >/dev/null
}
front() { # N NAME NUMBER [ARGS...]
  run "$1" "$2" front --ip "10.41.0.$3" --ip6 "fd41::$3" "${@:4}"
}
containers() { # HOST HOST HOST
  front "$1" web-1 11 --network-alias web
  front "$2" web-2 12 --network-alias web --network-alias api.example.com --hostname box
  front "$3" Web_3 13 --network-alias web --network-alias both --hostname mail --domainname example.net
  d "$3" network connect --ip 10.42.0.13 --alias inner back.end Web_3
  run "$2" db back.end --ip 10.42.0.14 --network-alias both
  run "$3" stranger apart --ip 10.43.0.15 --network-alias web

  front "$1" client 21 --link web-2:linked
  d "$1" network connect --ip 10.42.0.21 back.end client
  run "$1" insider back.end --ip 10.42.0.22
  short_id=$(d "$2" inspect -f '{{slice .Id 0 12}}' web-2)
}
responses() {
  local client sources=(client insider)
  # Engine 20.10 does not respond to the queries that it cannot forward from an internal network.
  [[ $(d 1 version -f '{{.Server.Version}}') != 20.* ]] || sources=(client)
  for client in "${sources[@]}"; do
    echo "== $client"
    in_container 1 $client python3 -S "$CLIENTS/compare_dns.py" \
      web WEB web-1 web-2 web_3 web.front web.back.end web-2.front web-2.FRONT web.apart \
      api.example.com api.example.com.front example.com box mail mail.example.net linked \
      db db.back.end db.end db.front inner both both.back.end client insider stranger nobody \
      "$short_id" "$short_id.front" "${short_id:0:11}" \
      10.41.0.11 10.41.0.12 fd41::12 10.42.0.14 10.43.0.15 10.41.0.99 |
      sed "s/${short_id:0:11}.\?\([ .]\)/ID\1/"
  done
}
matches_one_host() { responses >"$WORK/three-hosts" && diff "$WORK/one-host" "$WORK/three-hosts"; }

networks 1
containers 1 1 1
responses >"$WORK/one-host"
assert_contains "$(<"$WORK/one-host")" '10.41.0.11 10.41.0.12 10.41.0.13'
clean_host 1
d 1 network rm front back.end apart >/dev/null

for number in 1 2 3; do networks $number -d "$PLUGIN"; done
containers 1 2 3
wait_for 10 matches_one_host
echo "$(wc -l <"$WORK/one-host") responses are the same"

scenario "the first query of an entry point"
first_query() { # N NAME ARGS...
  d "$1" run --rm -e RES_OPTIONS=attempts:1 "${@:3}" lab getent ahostsv4 "$2" | awk '$2 == "STREAM" {print $1}'
}
wait_for 2 prints 10.42.0.14 first_query 3 db --network back.end
# Docker has not reported the container yet, and another host has one of its name.
wait_for 2 prints 10.41.0.30 first_query 1 web-2 --name web-2 --network front --ip 10.41.0.30

scenario "a local container hides its namesake, and so does one on a bridge network"
front 1 web-2 31
wait_for 3 prints 10.41.0.31 resolves 1 client web-2
d 1 network create --subnet 10.44.0.0/24 plain >/dev/null
run 1 own-db plain --ip 10.44.0.2 --network-alias db
d 1 network connect plain client
wait_for 3 prints 10.44.0.2 resolves 1 client db
wait_for 3 prints 10.42.0.14 resolves 1 insider db
d 1 network disconnect plain client
wait_for 3 prints 10.42.0.14 resolves 1 client db

scenario "an alias does not capture NAME.NETWORK, nor a hostname a public name on other hosts"
front 2 rival 32 --hostname www.example.org --network-alias db.back.end --network-alias rival.example.org
front 2 neighbour 33
wait_for 3 prints 10.41.0.32 resolves 1 client rival.example.org
prints 10.42.0.14 resolves 1 client db.back.end
prints $EXTERNAL resolves 1 client www.example.org
wait_for 3 prints 10.41.0.32 resolves 2 neighbour www.example.org

scenario "names follow renames, disconnects and stops"
d 2 rename db store
wait_for 3 prints 10.42.0.14 resolves 1 client store
d 1 network disconnect back.end client
wait_for 3 prints $EXTERNAL resolves 1 client store
d 3 stop Web_3 >/dev/null
wait_for 3 prints '10.41.0.11 10.41.0.12' resolves 1 client web

scenario "the network option turns it off"
assert_refused 'expected true or false' network 1 bad -o works.weave.dns=perhaps
local_network 2 quiet 10.45 -o works.weave.dns=false
for number in 1 2; do run $number "quiet$number" quiet; done
prints $EXTERNAL resolves 1 quiet1 quiet2
assert_omits weave in_container 1 quiet1 nft list tables
