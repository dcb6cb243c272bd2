# Helpers for the cases status/day_two_*, whose rows break or change one deployment, and compare
# `weave status` on an uninvolved host with what users see. Source after hosts.sh.
#
# ROWS=REGEX selects rows by name. DEPLOYED=1 reuses the hosts of a case that was run with bash.
# These variables can precede a row:
#   observer=N   the host whose status is checked (default: 3)
#   probe=CMD    succeeds if and only if users are served (default: that of the deployment)
#   watch=S      for how many seconds the verdict must hold
# shellcheck shell=bash
. "$LIB/publish.sh"
. "$LIB/names.sh"
. "$LIB/outages.sh"

PASSWORD=correct-horse-battery
# A web server for `sh -c`. Its page is written only once, so a restart does not restore it.
SERVER='mkdir /www && echo served >/www/index.html; httpd -p 8080 -h /www'
observer=3
failed_rows=()

# ---- rows: each action is shell code ----------------------------------------------------------------

# Users are affected, the check fails, the first warning matches CAUSE, and REMEDY clears it.
outage() { run_row "$1" check_fault 1 "${@:2}"; } # NAME CAUSE-REGEX BREAK REMEDY

# The same for a fault that users do not notice, so that the check succeeds.
warning() { run_row "$1" check_fault 0 "${@:2}"; } # NAME CAUSE-REGEX BREAK REMEDY

# The check succeeds during the operation and afterwards, and no warning remains.
ordinary() { run_row "$1" check_operation "${@:2}"; } # NAME OPERATION [UNDO]

# Ends the case, which fails if a row has failed.
day_two_down() {
  ((${#failed_rows[@]} == 0)) || fail "rows: ${failed_rows[*]}"
  [[ -z ${LAB_TEMPLATES:-} ]] || "$take_down"
}

run_row() { # NAME CMD...
  local begin=$SECONDS
  [[ $1 =~ ${ROWS:-.} ]] || return 0
  wait_for 60 is_all_well

  # Unlike a condition, a background job keeps `set -e`.
  "${@:2}" &
  if wait $!; then
    scenario "$1 ($((SECONDS - begin)) s)"
  else
    failed_rows+=("'$1'")
    echo "row '$1' has failed"
  fi
}

check_fault() { # EXIT-CODE CAUSE-REGEX BREAK REMEDY
  undo=$4
  trap 'weave "$observer" status; eval "$undo"' EXIT
  eval "$3"
  wait_for 40 has_verdict "$1" "$2"
  first_warning
  if (($1 == 0)); then wait_for 10 is_served; else wait_for 10 is_not_served; fi
  holds "${watch:-4}" has_verdict "$1" "$2"

  trap - EXIT
  eval "$undo"
  wait_for 40 is_all_well
}

check_operation() { # OPERATION [UNDO]
  local job
  undo=${2:-}
  trap 'wait; eval "$undo"' EXIT
  eval "$1" &
  job=$!
  while kill -0 $job 2>/dev/null; do holds 1 check_exits_with 0; done
  wait $job
  holds "${watch:-10}" check_exits_with 0
  wait_for 10 is_quiet "$observer"

  trap - EXIT
  eval "$undo"
}

# Like `stays`, at a rate that suits minutes.
holds() { # SECONDS CMD...
  local deadline=$((SECONDS + $1))
  while ((SECONDS < deadline)); do
    "${@:2}" || fail "condition stopped holding: ${*:2}"
    pause 1
  done
}

check_exits_with() { # CODE
  local output code=0
  output=$(weave "$observer" status --check 2>&1) || code=$?
  [[ $code == "$1" ]] || { echo "exit code $code: $output"; return 1; }
}

first_warning() { unexpected_warnings "$observer" | sed -n 1p; }
has_verdict() { first_warning | matches -E -- "$2" && check_exits_with "$1"; } # EXIT-CODE CAUSE-REGEX
is_served() { eval "${probe:-$default_probe}"; }
is_not_served() { ! is_served; }
is_all_well() { is_quiet "$observer" && check_exits_with 0 && "$default_probe"; }

# Whether a container gets the page of the server with this name.
fetches() { # N CONTAINER NAME
  d "$1" exec "$2" sh -c 'printf "GET / HTTP/1.0\r\n\r\n" | timeout 5 socat -t 5 - "TCP4:$0:8080"' "$3" | matches served
}

# Whether a machine on the hosts' network gets the page through port 80 of these hosts.
is_published() { # N...
  local number
  for number; do router curl -sf --noproxy '*' --max-time 5 "http://$UNDERLAY.$number/" | matches served || return; done
}

# ---- Compose ----------------------------------------------------------------------------------------

# Deploys the project `shop` on three hosts with a password. `web` on host 1 publishes port 80 on
# all hosts, and calls `api` on host 2. That calls `db` on host 1, which allows nothing else.
shop_up() {
  default_probe=shop_serves take_down=launch_down
  cat >"$WORK/compose.yaml" <<YAML
x-server: &server
  image: lab
  command: [sh, -c, "$SERVER; until rm /tmp/do 2>/dev/null; do sleep 1; done; . /tmp/next"]
  restart: unless-stopped
  stop_grace_period: 1s
services:
  web: {<<: *server, labels: {$PUBLISH: "80:8080"}}
  api: {<<: *server}
  db: {<<: *server, labels: {works.weave.allow: "api:8080"}}
networks:
  default:
    driver: $PLUGIN
    driver_opts: {works.weave.network: "\${COMPOSE_PROJECT_NAME:?}_default"}
    ipam: {driver: "$PLUGIN", config: [{subnet: 10.90.0.0/16}]}
YAML
  [[ -z ${DEPLOYED:-} ]] || return 0

  launch_up 3 --password $PASSWORD --publish-ports 80
  up 1 web
  up 1 db
  up 2 api
}

shop_serves() { fetches 1 shop-web-1 api && fetches 2 shop-api-1 db && is_published 1 2 3; }

# Runs Compose for `$project` (default: shop). `$override` is merged into the file.
compose() { # N ARGS...
  echo "${override:-services: {\}}" >"$WORK/override.yaml"
  on "$1" "$TOOLS/conda/bin/docker-compose" --progress quiet -p "${project:-shop}" \
    -f "$WORK/compose.yaml" -f "$WORK/override.yaml" "${@:2}"
}

# Recreates a service, with further keys in YAML's flow style, or else as it was deployed.
up() { # N SERVICE [KEYS]
  override="services: {$2: {${3:-}}}" compose "$1" up -d --no-deps --force-recreate "$2"
}

# Makes the main process of a server of `shop` run a command, and then exit.
ends_with() { d "$1" exec "$2" sh -c 'echo "$0" >/tmp/next; touch /tmp/do' "$3"; } # N CONTAINER COMMAND

# ---- swarm ------------------------------------------------------------------------------------------

# Deploys the service `app`, with two tasks on hosts 1 and 2, and the container `client` on host 1,
# which is the only manager.
app_up() {
  default_probe=app_serves take_down=true
  [[ -z ${DEPLOYED:-} ]] || return 0

  swarm_up 3
  network 1 net --subnet 10.90.0.0/24 --attachable
  deploy app "$SERVER; exec idle" --replicas 2
  wait_for 60 has_running_tasks app 2
  run 1 client net
}

app_serves() { fetches 1 client app; }

deploy() { # SERVICE SCRIPT [ARGS...]
  d 1 service create -d --no-resolve-image --name "$1" --network net --constraint node.hostname!=host3 \
    --stop-grace-period 1s "${@:3}" lab sh -c "$2" >/dev/null
}

update() { d 1 service update -d --no-resolve-image "${@:2}" "$1" >/dev/null; } # SERVICE ARGS...
