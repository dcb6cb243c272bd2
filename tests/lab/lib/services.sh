# Helpers for the service load balancing cases. Source after hosts.sh.
# shellcheck shell=bash

# Creates a service in VIP mode. Tasks respond with their identity, and keep serving for $linger
# seconds (default 2) after SIGTERM, like a server that shuts down gracefully.
vip_service() { # NAME NETWORK REPLICAS [ARGS...]
  d 1 service create -d --no-resolve-image --name "$1" --network "$2" --replicas "$3" "${@:4}" lab answer "${linger:-2}" >/dev/null
}

# A health check that tests whether the task is listening.
health=(--health-cmd 'socat -u OPEN:/dev/null TCP:127.0.0.1:80' --health-interval 3s --health-start-period 0s)

vip() { # SERVICE [INDEX]
  d 1 service inspect -f '{{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}' "$1" | cut -d' ' -f"${2:-1}" | cut -d/ -f1
}

# Runs a host program in a container's network namespace.
inside() { # N CONTAINER CMD...
  on "$1" nsenter -t "$(container_pid "$1" "$2")" -n "${@:3}"
}

client() { # N CONTAINER ARGS...
  inside "$1" "$2" python3 -S "$CLIENTS/client.py" "${@:3}"
}

answers() { # N CONTAINER ADDRESS CONNECTIONS: how many servers answer
  client "$1" "$2" count "$3" 80 "$4" | wc -l
}

has_answers() { [[ $(answers "$1" "$2" "$3" "$4") == "$5" ]]; }

# Prints the largest deviation from the mean, in per cent, for a file of `N SERVER` lines.
spread() { # FILE
  awk '{n[NR] = $1; sum += $1} END {for (i in n) {d = n[i] * NR / sum - 1; if (d < 0) d = -d; if (d > max) max = d}
    printf "%.1f\n", max * 100}' "$1"
}

# Prints the number of ready tasks of a service, according to host N.
ready_tasks() { # N SERVICE
  value "$1" "{{range .services}}{{if eq .service \"$2\"}}{{range .tasks}}{{.certainty}} {{.state}}{{\"\\n\"}}{{end}}{{end}}{{end}}" |
    awk '/^confirmed ready$/ {count++} END {if (NR) print count + 0}'
}

has_ready_tasks() { [[ $(ready_tasks "$1" "$2") == "$3" ]]; }

# Prints the backends of a virtual IP in a container's namespace.
rules() { # N CONTAINER VIP
  inside "$1" "$2" nft list map ip weave "tasks-$3" | grep -oE ' : [0-9.]+' | cut -d' ' -f3
}

# wait_for_rules calls these two by name.
rules_with() { rules "$1" "$2" "$3" | matches -xF "$4"; }
# The last task takes the map with it, so this cannot tell an absent map from an error by listing it.
rules_without() { omits " : ${4//./\\.}\\b" inside "$1" "$2" nft list ruleset; }

# Waits until a task is added to or removed from a container's rules, and logs how long that took.
wait_for_rules() { # WHAT with|without N CONTAINER VIP TASK
  local begin
  begin=$(now_ms)
  wait_for 1 "rules_$2" "${@:3}"
  echo "figure: $1 to rules on host $3: $(($(now_ms) - begin)) ms"
}

# Starts a background client in a container on host N. The output file's name selects the mode.
declare -A client_pids
client_start() { # N CONTAINER FILE VIP RATE
  # The file may still have lines of an earlier client.
  : >"$3"
  client "$1" "$2" "${3##*/}" "$4" 80 "$5" >"$3" 2>&1 &
  client_pids[$3]=$!
  wait_for 10 test -s "$3"
}

client_stop() { # N FILE
  on "$1" pkill -TERM -f "client.py $(basename "$2") "
  wait "${client_pids[$2]}" || fail "the client exited: $(tail -n 3 "$2")"
}

# Opens RATE connections per second from `probe` on host 2 to $vip, until load_stop.
load=$WORK/load
load_start() { client_start 2 probe "$load" "$vip" "$1"; }
load_stop() { # WHAT: stops the load, and prints failures and the maximum latency
  client_stop 2 "$load"
  lost=$(grep -c failed "$load" || true)
  echo "figure: $1: $(wc -l <"$load") connections, $lost failed, $(awk '$2 != "failed" {if ($3 > max) max = $3} END {print max + 0}' "$load") ms the slowest"
  # Concurrent slow connections show whether one server, one host or everything stalled.
  ((lost == 0)) || awk '$2 == "failed" || $3 > 900' "$load" | sort -n | sed -n 1,40p
}

# Creates services that have virtual IPs but no tasks.
many_services() { # N NETWORK-ID COUNT
  on "$1" bash -c 'for ((n = 1; n <= $2; n++)); do
      echo "{\"Name\":\"more$n\",\"TaskTemplate\":{\"ContainerSpec\":{\"Image\":\"lab\"},\"Networks\":[{\"Target\":\"$1\"}]},
        \"Mode\":{\"Replicated\":{\"Replicas\":0}}}" |
        curl -sf --unix-socket /run/docker.sock -H "Content-Type: application/json" -d @- http://docker/services/create >/dev/null || exit 1
    done' - "$2" "$3"
}

# Whether no rule in the container mentions the address. The table itself may be absent.
has_no_rule_for() { # N CONTAINER ADDRESS
  local rules
  rules=$(inside "$1" "$2" nft list ruleset) || return 1
  ! grep -Fw "$3" <<<"$rules"
}
