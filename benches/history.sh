#!/usr/bin/env bash
# Measures what removed networks leave behind. A host that was added to a mesh of two runs short
# projects with unique network names, as a CI host does. Each build is compared with its own start.
# usage: history.sh BINARY [OTHER]    static `weave` binaries
#   PROJECTS=2000    ten days of a CI host
export LAB=${LAB:-history}
. "$(dirname "$0")/../tests/lab/lib/hosts.sh"
. "$REPO/benches/lib/compare.sh"
. "$LIB/launch.sh"
: "${1:?usage: history.sh BINARY [OTHER]}"
PROJECTS=${PROJECTS:-2000}
SAMPLE=20
# Docker's list of networks, the idle timeout and the allocator's timer each take up to a minute.
COLLECTION_SECONDS=150

projects() { on 3 python3 "$REPO/benches/lib/projects.py" "$1"; } # COUNT
usage() { on 3 python3 "$CLIENTS/usage.py" | sort; }

# Prints the daemon's usage at rest, and the bytes that it then writes for each further project.
measure() {
  sleep $COLLECTION_SECONDS
  usage >"$WORK/rest"
  projects $SAMPLE
  grep -E '^(heap|ipam_report|rss_anon|series) ' "$WORK/rest"
  join "$WORK/rest" <(usage) | awk -v n=$SAMPLE '$1 == "written" { print "written_per_project", int(($3 - $2) / n) }'
}

trap 'lab down' EXIT
for binary; do
  select_binary "$binary"
  lab down
  lab_up 3
  for number in 1 2; do launch $number $(peer_list 2) --password correct-horse-battery-staple; done
  weave 1 prime
  launch 3 "$UNDERLAY.1" --password correct-horse-battery-staple
  mesh_ready 3

  projects $SAMPLE
  measure >"$WORK/new"
  projects "$PROJECTS"
  measure >"$WORK/aged"

  printf '%-24s %12s %12s %7s  %s\n' '' 'new mesh' "after $PROJECTS" ratio "$binary" >>"$WORK/results"
  join "$WORK/new" "$WORK/aged" | awk '{ printf "%-24s %12d %12d %7.2f\n", $1, $2, $3, $3 / $2 }' >>"$WORK/results"
done >/dev/null
cat "$WORK/results"
