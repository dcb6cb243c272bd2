# The registry that the guides call registry.example:5000. Source after hosts.sh.
# shellcheck shell=bash
REGISTRY=registry.example:5000

# Starts the registry on host 1, and pushes the plugin to it.
registry_up() {
  local number
  for number in $(host_numbers); do on "$number" sh -c "echo $UNDERLAY.1 ${REGISTRY%:*} >>/etc/hosts"; done
  lab registry
  push_plugin "$BUNDLE"
}

push_plugin() { # BUNDLE
  on 1 env BUNDLE="$1" "$REPO/rootfs-build/push.sh" $REGISTRY weaveworks/net-plugin:latest >/dev/null
}

# Pushes another build of the plugin, whose executable is then $NEXT_BUILD. Needs launch.sh.
NEXT_BUILD=$WORK/next/rootfs/weave
push_next_build() {
  mkdir -p "${NEXT_BUILD%/*}"
  cp "$BUNDLE/config.json" "$WORK/next/"
  other_build "$NEXT_BUILD" "$BUNDLE/rootfs/weave"
  push_plugin "$WORK/next"
}
