#!/usr/bin/env bash
# Runs the commands in README.md verbatim, starting with only the binary.
# Long: scheduled first.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"

# The commands need a release binary.
FOLDER=$WORK/folder
mkdir -p "$FOLDER"
cp "$WEAVE" "$FOLDER/weave-amd64"

typed() { # N COMMAND
  on "$1" env PATH="$PATH:/usr/local/bin" bash -c "cd '$FOLDER'; $2" || return
  # A script types faster than a user, and than a name spreads on a busy machine.
  [[ $2 != 'docker run -d --name shop --network web'* ]] || wait_for 5 shop_resolves
}

lab_up 2
for number in 1 2; do readme_prepare $number; done
document=$REPO/docs/guides/install.md readme_follow 'Install from a binary'
follow_quick_start
clean_host 1
clean_host 2
assert_eq "$(readme_follow 'Create networks on standalone hosts')" hello
for number in 1 2; do clean_host $number; done
launch_down

# dockerd keeps calling a removed plugin, which would delay the swarm's names by most of a minute.
for number in 1 2; do lab dockerd $number restart; done
swarm_make 2
assert_eq "$(readme_follow 'Use Weave Net in a swarm')" hello
d 1 service rm shop >/dev/null
wait_for 30 no_tasks_left
wait_for 20 d 1 network rm web
launch_down
rm -rf "$FOLDER"
