#!/usr/bin/env bash
# Runs the commands of the README, the tutorial and the swarm guide verbatim, starting with only the
# binary.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"
. "$LIB/registry.sh"
template=image

# The commands need a release binary.
FOLDER=$WORK/folder
mkdir -p "$FOLDER"
cp "$WEAVE" "$FOLDER/weave-amd64"

typed() { # N COMMAND
  on "$1" env PATH="$PATH:/usr/local/bin" no_proxy='*' bash -c "cd '$FOLDER'; $2"
}

has_flow_of() { typed 2 'weave flows' | matches -E "^$1 +db +6379/tcp +denied"; } # CLIENT

# Masks what differs from run to run, and with it the width of the columns.
comparable_status() {
  sed -E -e 's/(Version:) .*, up .*/\1 VERSION/' -e 's/\([0-9a-f]{10}\)/(ID)/' \
    -e 's/[0-9.]+ +[0-9.]+ [^ ]*s +[0-9.]+ %$/ADDRESS RTT LOSS/' -e 's/ +/ /g'
}

# Whether host 1 prints the status that a section of the document shows, up to its `...`.
has_status_of() { # HEADING
  local shown actual
  shown=$(readme_output "$1" 'weave status' | sed '/^\.\.\.$/,$d' | comparable_status)
  actual=$(typed 1 'weave status' | comparable_status)
  [[ $actual == "${shown:?}"* ]] || { diff <(echo "$shown") <(echo "$actual"); return 1; }
}

# A script types faster than a user, and than names and ports spread on a busy machine, so the
# commands that only observe are retried.
follow_tutorial() {
  local document=$REPO/docs/guides/tutorial.md request allowed
  local -a denied outage
  request=$(readme_commands 'Use the published port' | cut -f2)
  allowed=$(readme_commands 'Check the policy' | cut -f2)
  mapfile -t denied < <(readme_commands 'Try another client' | cut -f2)
  mapfile -t outage < <(readme_commands 'Cause an outage' | cut -f2)

  d 2 create --name redis-stand-in lab socat TCP-LISTEN:6379,fork,reuseaddr PIPE >/dev/null
  d 2 commit redis-stand-in redis:7-alpine >/dev/null
  d 2 rm redis-stand-in >/dev/null

  readme_follow 'Connect the machines'
  readme_follow 'Create a network'
  readme_follow 'Start the application'
  wait_for 30 prints "$NGINX_TITLE" typed 1 "$request"
  wait_for 30 typed 1 "${allowed:?}"
  typed 1 "${denied[0]}"
  assert_exit 4 'network policy denies intruder access to db (6379/tcp)' typed 1 "${denied[1]}"
  wait_for 5 has_flow_of intruder
  wait_for 10 has_status_of 'Read the status'
  typed 2 "${outage[0]}"
  wait_for 40 has_status_of 'Cause an outage'
  typed 2 "${outage[2]}"
  wait_for 10 has_status_of 'Read the status'
  readme_follow 'Clean up'
}

lab_up 2
for number in 1 2; do readme_prepare $number; done
document=$REPO/docs/guides/install.md readme_follow 'Install from a binary'
follow_quick_start
clean_host 1
clean_host 2
follow_tutorial
launch_down

# dockerd keeps calling a removed plugin, which would delay the swarm's names by most of a minute
# (tests/findings/engine_calls_a_removed_network_plugin.sh).
for number in 1 2; do lab dockerd $number restart; done
swarm_make 2
document=$REPO/docs/guides/swarm.md
registry_up
readme_follow 'Install the plugin' >/dev/null
assert_eq "$(readme_follow 'Create a network and a service')" "$NGINX_TITLE"
d 1 service rm shop >/dev/null
wait_for 30 no_tasks_left
wait_for 20 d 1 network rm web
launch_down
rm -rf "$FOLDER"
