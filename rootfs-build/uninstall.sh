#!/usr/bin/env bash
# Removes the plugin, for `make uninstall` and the Debian package. Keeps the state in /var/lib/weave,
# and keeps the network devices while containers are attached.
set -euo pipefail

plugin=${1:?usage: uninstall.sh NAME}
if docker plugin inspect "$plugin" >/dev/null 2>&1; then
  docker plugin disable -f "$plugin" >/dev/null 2>&1 || true
  docker plugin rm -f "$plugin" >/dev/null
fi
# Without containers the namespace is unused, and leftover filters would keep dropping traffic.
if [[ ! -e /run/netns/weave || -z $(ip -n weave -br link show type veth) ]]; then
  [[ ! -e /run/netns/weave ]] || ip netns delete weave
  rm -rf /run/weave
  # If nft or kernel support is missing, there are no tables to remove.
  if tables=$(nft list tables 2>/dev/null); then
    awk '$3 ~ /^weave-(vxlan|expose|ports)$/ {print "delete", $0}' <<<"$tables" | nft -f -
  fi
fi
echo "$plugin removed"
