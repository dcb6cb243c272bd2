#!/usr/bin/env bash
# Pushes the bundle to a registry. With ARCH set, the tag gets an architecture suffix, because a
# plugin tag holds only one architecture.
set -euo pipefail

cd "$(dirname "$0")/.."
registry=${1:-}
name=${2:?usage: push.sh REGISTRY NAME}
[[ -n $registry ]] || { echo "push: name the registry: make push REGISTRY=host[:port]" >&2; exit 2; }
name=$name${ARCH:+-$ARCH}
if [[ $(docker plugin inspect -f '{{.Enabled}}' "$registry/$name" 2>/dev/null) == true ]]; then
  echo "push: $registry/$name runs on this host and would be removed: push from another host" >&2
  exit 1
fi
docker plugin rm -f "$registry/$name" >/dev/null 2>&1 || true
docker plugin create "$registry/$name" plugin >/dev/null
docker plugin push "$registry/$name"
docker plugin rm -f "$registry/$name" >/dev/null
