#!/usr/bin/env bash
# Pushes the bundle to a registry. With ARCH set, the tag gets an architecture suffix, because a
# plugin tag holds only one architecture. BUNDLE selects another bundle than plugin/.
set -euo pipefail

cd "$(dirname "$0")/.."
registry=${1:-}
name=${2:?usage: push.sh REGISTRY NAME}
[[ -n $registry ]] || { echo "push: name the registry: make push REGISTRY=host[:port]" >&2; exit 2; }
name=$name${ARCH:+-$ARCH}

# Even a disabled plugin of this name is an installation, with its settings.
plugins=$(docker plugin ls --format '{{.Name}}')
if grep -qxF "$registry/$name" <<<"$plugins"; then
  echo "push: $registry/$name is installed on this Docker Engine and would be replaced: push from another host, or remove it" >&2
  exit 1
fi

docker plugin create "$registry/$name" "${BUNDLE:-plugin}" >/dev/null
trap 'docker plugin rm -f "$registry/$name" >/dev/null' EXIT
docker plugin push "$registry/$name"
