# Hosts for the production guides. Source after hosts.sh.
# shellcheck shell=bash
. "$LIB/launch.sh"
. "$LIB/readme.sh"

# Unpacks Debian's PostgreSQL, Python and psycopg once, and prints the directory.
debian_root() (
  local root=${WEAVE_LAB_CACHE:-/var/cache/weave-lab}/production-2 applet
  # Two cases may need it at the same time.
  mkdir -p "${root%/*}"
  exec 9>"$root.lock"
  flock 9
  if [[ ! -e $root/complete ]]; then
    "$LIB/../host/unpack.sh" --dependencies bookworm "$root" postgresql-15 python3 python3-psycopg util-linux busybox-static >&2
    # Only PostgreSQL's optional compiler needs the largest libraries.
    rm -rf "${root:?}"/usr/share/{doc,i18n,locale,man,perl} "${root:?}"/usr/lib/*/{libLLVM,libz3,libperl,perl}* \
      "${root:?}"/usr/lib/postgresql/*/lib/{bitcode,llvmjit*}
    for applet in $("$root/bin/busybox" --list); do [[ -e $root/bin/$applet ]] || ln -s busybox "$root/bin/$applet"; done
    install -d -m 1777 "$root/tmp" "$root/var/run/postgresql"
    printf '%s\n' root:x:0:0::/: postgres:x:999:999::/:/bin/sh nobody:x:65534:65534::/: >"$root/etc/passwd"
    printf '%s\n' root:x:0: postgres:x:999: nogroup:x:65534: >"$root/etc/group"
    echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
    # psycopg is installed already.
    install /dev/stdin "$root/usr/bin/pip" <<<'#!/bin/sh'

    install /dev/stdin "$root/usr/bin/docker-entrypoint.sh" <<'END'
#!/bin/sh -e
[ "$1" = postgres ] || exec "$@"
chown -R postgres "$PGDATA"
chmod 700 "$PGDATA"
as_postgres='/usr/bin/setpriv --reuid postgres --regid postgres --clear-groups'
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  echo "${POSTGRES_PASSWORD:-$(cat "$POSTGRES_PASSWORD_FILE")}" >/tmp/password
  $as_postgres initdb --pwfile /tmp/password --no-sync
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec $as_postgres "$@" -h '*' -c jit=off
END
    # psycopg finds libpq through the linker's cache.
    chroot "$root" /sbin/ldconfig
    touch "$root/complete"
  fi
  echo "$root"
)

# Gives host N the images of the project `shop`.
shop_images() { # N
  local path='ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin'
  tar -C "$(debian_root)" -c . | d "$1" import --change "$path" - python:3.13-slim >/dev/null
  d "$1" create --name base python:3.13-slim true >/dev/null
  d "$1" commit --change 'ENV PGDATA=/var/lib/postgresql/data' --change 'CMD ["postgres"]' \
    --change 'ENTRYPOINT ["docker-entrypoint.sh"]' --change 'STOPSIGNAL SIGINT' base postgres:17 >/dev/null
  d "$1" rm base >/dev/null
}

# Gives host N an image that runs a program of this machine.
program_image() { # N IMAGE PROGRAM [CMD]
  local program
  program=$(command -v "$3") || fail "$3 is missing on this machine: run 'make test-deps'"
  d "$1" create --name base lab >/dev/null
  d "$1" cp "$program" base:/usr/bin/ >/dev/null
  d "$1" commit --change "ENTRYPOINT [\"${3##*/}\"]" --change "CMD ${4:-[]}" base "$2" >/dev/null
  d "$1" rm base >/dev/null
}

# Starts four hosts that have what the guide assumes, and the images in place of a registry.
production_up() {
  local number other
  lab_up 4
  for number in 1 2 3 4; do
    for other in 1 2 3 4; do
      [[ $other == "$number" ]] || on $number sh -c "echo $UNDERLAY.$other host$other >>/etc/hosts"
    done
    on $number cp -r "$REPO/examples" /run/
    shop_images $number
  done

  for number in 1 2; do program_image $number traefik:v3.7 "$TOOLS/conda/bin/traefik"; done
  prometheus_image 1
}

prometheus_image() { # N
  program_image "$1" prom/prometheus:v3 prometheus \
    '["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]'
}

ask_prometheus() { on 1 curl -sf --max-time 10 "http://127.0.0.1:9090/api/v1/$1"; } # PATH
scraped_targets() {
  ask_prometheus targets | jq -r '[.data.activeTargets[] | "\(.labels.job):\(.health)"] | group_by(.) | map("\(length) \(.[0])") | join(", ")'
}

# Runs a command of the guide. A host cannot enter another, so each side of an `ssh` runs from here.
typed_in_production() { # N COMMAND
  local command=${2//docker compose/$TOOLS/conda/bin/docker-compose}
  local substitution='\$\(ssh host([0-9]) ([^)]*)\)' pipe='^(.*) \| ssh host([0-9]) (.*)$'
  if [[ $command =~ $pipe ]]; then
    local parts=("${BASH_REMATCH[@]}")
    typed_in_production "$1" "${parts[1]}" | typed_in_production "${parts[2]}" "${parts[3]}"
    return
  fi
  if [[ $command =~ $substitution ]]; then
    command=${command/"${BASH_REMATCH[0]}"/$(typed_in_production "${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}")}
  fi
  on "$1" bash -c "cd /run/examples/production; PATH='$BUNDLE/rootfs':\$PATH; $command"
}
readme_runner=typed_in_production readme_nodes='1 2 3'

requests=$WORK/requests

visit() { # TIMEOUT N...: starts to request the site from these hosts
  local hosts=("${@:2}")
  rm -f "$WORK/stop"
  router python3 -S "$CLIENTS/visitor.py" "$WORK/stop" shop.example.com "$1" "${hosts[@]/#/$UNDERLAY.}" >"$requests" &
  visitor=$!
  trap 'touch "$WORK/stop"' EXIT
  wait_for 5 grep -q ok "$requests"
}
leave() { touch "$WORK/stop"; wait $visitor; }

assert_all_served() { # WHAT
  pause $STABLE_SECONDS
  leave
  assert_empty awk '$2 != "ok" && ++lost <= 10' "$requests"
  echo "figure: $1 lost none of $(wc -l <"$requests") requests"
}

# Succeeds if the latest responses are all of VERSION, and come from COUNT containers.
serves_version() { # VERSION COUNT
  tail -n 30 "$requests" | awk -v version="$1" -v count="$2" '$4 != version {other++} !seen[$6]++ {found++}
    END {exit other || found != count}'
}
