#!/usr/bin/env bash
# A container that mounts a catalog reads the metrics of all hosts, and no other container can.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
. "$LIB/services.sh"

FILTER='filters={"label":{"works.weave.metrics":true}}'
daemons() { inside 1 scraper curl -sf --max-time 20 --unix-socket $SOCKET -G --data-urlencode "$FILTER" http://docker/containers/json; }
url_of() { # HOST
  daemons | jq -er --arg name "/$1" '.[] | select(.Names[0] == $name) |
    "http://\(.NetworkSettings.Networks.web.IPAddress):\(.Ports[0].PrivatePort)\(.Labels["works.weave.metrics"])"'
}
scrape() { inside 1 "$1" curl -sSf --noproxy '*' --max-time 20 "$2"; } # CONTAINER URL
scrapes_itself() { scrape scraper "$(url_of "$1")" | matches '^weave_connections'; } # HOST

mesh_up 3
network 1 web -o "$CATALOG=traefik."
for name in scraper other; do run 1 $name web; done

scenario 'every host is a target, even one without the network'
for host in host1 host2 host3; do wait_for 30 scrapes_itself $host; done
assert_eq "$(api 1 /containers/json | jq length)" 0 'the containers in an ordinary list'

scenario "each page is its host's own"
d 3 network create --label works.weave.allow=none mislabelled >/dev/null
has_own_warning() { scrape scraper "$(url_of "$1")" | matches '^weave_warning.*label-unknown'; }
wait_for 20 has_own_warning host3
d 3 network rm mislabelled >/dev/null

scenario 'no other container can read them'
url=$(url_of host2)
assert_refused 'connect' scrape other "$url"
assert_refused 'connect' scrape other "${url/127.0.0.1/$(address 1 scraper web)}"
assert_refused 'connect' on 1 curl -sSf --noproxy '*' "$url"

scenario 'a host that is down stays a target, and a new daemon offers them again'
lab plugin 2 disable -f
assert_refused 502 scrape scraper "$(url_of host2)"
lab plugin 2 enable
kill_and_replace_daemon 1
wait_for 30 scrapes_itself host2
