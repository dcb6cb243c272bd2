#!/usr/bin/env bash
# The Compose guide's project: no everyday command starts a second database.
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

typed 2 'docker compose down -v'
assert_eq "$(containers 1)" shop-db-1 'the containers of the other host'
typed 1 'docker compose down -v'
