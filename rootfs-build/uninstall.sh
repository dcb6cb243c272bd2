#!/usr/bin/env bash
# Runs `weave uninstall` for `make uninstall`, which may already have deleted the installed binary.
set -euo pipefail

for weave in /usr/local/bin/weave "$(dirname "$0")/../plugin/rootfs/weave"; do
  if [[ -x $weave ]]; then
    exec "$weave" uninstall
  fi
done

if [[ -e /run/weave/control.sock ]]; then
  echo "uninstall: cannot remove the plugin without the weave command: run make plugin first" >&2
  exit 1
fi
echo "uninstall: the weave command is not installed, so Docker was not checked for the plugin"
