#!/usr/bin/env bash
# The README's `cargo install`, which ignores .cargo/config.toml, gives a binary that launches,
# upgrades and survives a reboot. It builds the last commit, without optimisation.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

is_running() { [[ $(d "$1" inspect -f '{{.State.Status}}' web) == running ]]; } # N

root=$WORK/cargo
installed=$root/bin/weave
(cd / && PATH=$PATH:$HOME/.cargo/bin cargo install --quiet --debug --force --root "$root" --locked --git "file://$REPO" weave-net)
assert_contains "$("$installed" --version)" "+$(git -C "$REPO" rev-parse HEAD | cut -c 1-8)"

lab_up 2
launch 1 --password=correct-horse-battery $(peer_list 2) >/dev/null
for number in 1 2; do
  PROGRAM=$installed launch $number --password=correct-horse-battery $(peer_list 2) >/dev/null
done
for number in 1 2; do run $number web weave --restart always; done
for number in 1 2; do
  lab reboot $number
  wait_for 20 is_running $number
  runs_program $number "$installed" || fail "host$number does not run the installed binary"
done
wait_for 20 reaches 1 web "$(address 2 web weave)"
launch_down
rm -rf "${root:?}"
