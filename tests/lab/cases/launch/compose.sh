#!/usr/bin/env bash
# The Compose guide's project: no everyday command starts a second database, and a copy of it
# gets subnets of its own.
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/readme.sh"

document=$REPO/docs/guides/compose.md
SECTION='Run a Compose project across hosts'

typed() { # N COMMAND
  on "$1" bash -c "cd '$WORK/shop$1'; ${2/docker compose/$TOOLS/conda/bin/docker-compose}"
}
containers() { d "$1" ps -a --format '{{.Names}}' | xargs; } # N

# The current Compose does not support Engine 20.10.
[[ ${ENGINE:-} != 20.10 ]] || export ENGINE=28 LAB_TEMPLATES=
mesh_up 2
for number in 1 2; do
  for image in postgres:17 nginx:alpine; do d $number tag lab $image; done
  rm -rf "$WORK/shop$number"
  mkdir "$WORK/shop$number"
  sed -n "/^## $SECTION/,/^## /p" "$document" | sed -n '/^```yaml/,/^```$/{/^```/!p}' >"$WORK/shop$number/compose.yaml"
done

assert_refused 'required variable' typed 1 'docker compose up -d'
while IFS=$'\t' read -r prompt command; do
  [[ $prompt != host* ]] || typed "${prompt#host}" "$command" </dev/null
done < <(readme_commands "$SECTION")
db=$(address 1 shop-db-1 shop_default)
wait_for 5 prints "$db" resolves 2 shop-api-1 db

for command in 'run --rm -T api true' 'up -d api' 'up -d db' stop 'start api' start 'restart api'; do
  typed 2 "docker compose $command" </dev/null
  assert_eq "$(containers 2)" shop-api-1 "the containers after $command"
done
wait_for 5 prints "$db" resolves 2 shop-api-1 db

scenario 'a second project, with IPv6, and a proxy on both'
for number in 1 2; do
  echo 'networks: {default: {enable_ipv6: true}}' >"$WORK/shop$number/six.yaml"
  typed $number 'docker compose -p blog -f compose.yaml -f six.yaml up -d'
done
wait_for 5 reaches 2 blog-api-1 "$(d 1 inspect -f '{{.NetworkSettings.Networks.blog_default.GlobalIPv6Address}}' blog-db-1)"
run 2 proxy shop_default
d 2 network connect blog_default proxy
for name in shop blog; do wait_for 5 reaches 2 proxy "$(address 1 $name-db-1 ${name}_default)"; done
d 2 rm -f proxy >/dev/null
# Engine 26 reports the IPv6 gateway with a prefix length, which `docker compose down` cannot parse.
d 1 rm -f blog-db-1 >/dev/null
d 2 rm -f blog-api-1 >/dev/null
for number in 1 2; do d $number network rm blog_default >/dev/null; done

scenario 'an exposed project is recreated'
weave 2 expose shop_default
for command in down 'up -d'; do typed 2 "docker compose $command"; done
wait_for 5 on 2 ping -c 1 -W 5 "$db"
weave 2 hide shop_default

typed 2 'docker compose down -v'
assert_eq "$(containers 1)" shop-db-1 'the containers of the other host'
typed 1 'docker compose down -v'
