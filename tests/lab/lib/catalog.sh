# Helpers for the cases of the catalog. Source after hosts.sh.
# shellcheck shell=bash
. "$LIB/publish.sh"

CATALOG=works.weave.catalog
SOCKET=/run/weave/catalog/web/docker.sock
# The program is too large to copy into an image for each case.
TRAEFIK_MOUNT=type=bind,src=$TOOLS/conda/bin/traefik,dst=/traefik,readonly

# Derives `nginx:alpine` on host N. It serves `hello`, and its hostname at /name.
# After its stop signal, it keeps serving for as long as the file /linger exists.
site_image() { # N
  d "$1" run --name base --network none lab sh -c 'mkdir /www; printf hello >/www/index.html; echo "$0" >/serve' '
    trap "while [ -e /linger ]; do sleep 0.2; done; exit" TERM
    hostname >/www/name; httpd -h /www; touch /ready; sleep infinity & wait'
  d "$1" commit --change 'CMD ["sh","/serve"]' base nginx:alpine >/dev/null
  d "$1" rm base >/dev/null
}

# Derives `traefik:v3.7` on host N, whose containers need TRAEFIK_MOUNT.
traefik_image() { # N
  [[ -x $TOOLS/conda/bin/traefik ]] || fail "traefik is missing on this machine: run 'make test-deps'"
  d "$1" create --name base lab >/dev/null
  d "$1" commit --change 'ENTRYPOINT ["/traefik"]' --change 'ENV TRAEFIK_GLOBAL_CHECKNEWVERSION=false' base traefik:v3.7 >/dev/null
  d "$1" rm base >/dev/null
}

# Starts a site as a Compose project. The current Compose does not support Engine 20.10.
compose_site() { # N SITE
  local compose=$TOOLS/conda/bin/docker-compose
  [[ ${ENGINE:-} != 20.10 ]] || compose='docker-compose'
  # A container that outlives its stop timeout is listed again, and a busy machine is slow.
  cat >"$WORK/compose.yaml" <<END
services:
  app:
    image: nginx:alpine
    restart: always
    stop_grace_period: 10m
    networks: [web]
    labels:
      - traefik.enable=true
      - traefik.http.routers.$2.rule=Host(\`$2.example.com\`)
      - traefik.http.services.$2.loadbalancer.server.port=80
networks:
  web:
    external: true
END
  on "$1" "$compose" -f "$WORK/compose.yaml" -p "$2" up -d </dev/null
}

# Sets up three hosts: Traefik on host 1, `shop` on host 2 and `blog` on host 3.
proxy_and_sites_up() {
  local number
  traefik_image 1
  site_image 2
  site_image 3
  for number in 1 2 3; do
    network $number web --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=web -o $CATALOG=traefik.
  done

  d 1 run -d --name traefik --restart always --network web --label works.weave.publish=80 \
    -v ${SOCKET%/*}:/catalog:ro --mount "$TRAEFIK_MOUNT" traefik:v3.7 --entrypoints.web.address=:80 \
    --providers.docker.endpoint=unix:///catalog/docker.sock --providers.docker.exposedbydefault=false >/dev/null
  compose_site 2 shop
  compose_site 3 blog
  wait_for 30 is_served_by shop "$(app 2 shop)"
  wait_for 10 is_served_by blog "$(app 3 blog)"
}

app() { d "$1" ps -q -f "label=com.docker.compose.project=$2"; } # N PROJECT: its container

# Starts a container for a site.
site() { # N NAME SITE [ARGS...]
  d "$1" run -d --name "$2" --hostname "$2" --network web --label traefik.enable=true \
    --label "traefik.http.routers.$3.rule=Host(\`$3.example.com\`)" \
    --label "traefik.http.services.$3.loadbalancer.server.port=80" "${@:4}" "${image:-nginx:alpine}" >/dev/null
}

# Prints the sorted hostnames that answer for a site at host 1. Traefik takes its servers in turn.
servers() { # SITE
  local urls=()
  for _ in {1..12}; do urls+=("http://$UNDERLAY.1/name"); done
  router curl -s --noproxy '*' --max-time 10 -H "Host: $1.example.com" "${urls[@]}" | sort -u | paste -sd ' '
}
is_served_by() { prints "$(printf '%s\n' "${@:2}" | sort | paste -sd ' ')" servers "$1"; } # SITE HOSTNAME...
has_no_route() { prints '404 page not found' servers "$1"; } # SITE

# Runs docker, or sends a request, to the catalog on host N.
catalog() { d "$1" -H "unix://$SOCKET" "${@:2}"; } # N ARGS...
api() { on "$1" curl -s --max-time 120 --unix-socket $SOCKET "${@:3}" "http://docker$2"; } # N PATH [CURL-ARGS...]

listed() { catalog "$1" ps --format '{{.Names}}' "${@:2}" | sort | paste -sd ' '; } # N [ARGS...]

# Starts a client that keeps requesting a site from host 1.
steady_start() { # SITE
  rm -f "$WORK/stop" "$WORK/steady"
  router python3 -S "$CLIENTS/steady.py" "$WORK/stop" http "$1.example.com" $UNDERLAY.1 >"$WORK/steady" &
  steady=$!
  trap 'touch "$WORK/stop"' EXIT
  wait_for 5 test -s "$WORK/steady"
}

# Asserts that no request has failed. A lost route would show after Traefik's delay of two seconds.
assert_steady() {
  local before
  pause "$STABLE_SECONDS"
  before=$(wc -l <"$WORK/steady")
  wait_for 10 has_more_requests "$before"
  assert_empty sed '/^ok$/d' "$WORK/steady"
}
has_more_requests() { (($(wc -l <"$WORK/steady") > $1)); } # COUNT

steady_stop() {
  touch "$WORK/stop"
  wait "$steady"
  assert_empty sed '/^ok$/d' "$WORK/steady"
  echo "figure: $(wc -l <"$WORK/steady") requests, of which none was lost"
}

# Asserts that Traefik still follows the catalog, with a container that comes and goes on host N.
assert_follows() { # N
  site "$1" canary canary
  wait_for 20 is_served_by canary canary
  d "$1" rm -f canary >/dev/null
  wait_for 10 prints '' listed 1 -f name=canary
}
