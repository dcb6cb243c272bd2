# Helpers for benchmarks that compare builds or networks. Source after hosts.sh.
# shellcheck shell=bash

export BUNDLE=$WORK/bundle

# Makes a static `weave` binary the one that the lab installs.
select_binary() { install -D "$1" "$BUNDLE/rootfs/weave"; cp "$REPO/config.json" "$BUNDLE"; } # BINARY

# Prints the medians of two files, and the median ratio of their lines.
compare() { # WHAT UNIT FILE BASELINE
  printf '%s: %s %s against %s, ratio %.2f\n' "$1" "$(median <"$WORK/$3")" "$2" "$(median <"$WORK/$4")" \
    "$(paste "$WORK/$3" "$WORK/$4" | awk '{print $1 / $2}' | median)"
}
