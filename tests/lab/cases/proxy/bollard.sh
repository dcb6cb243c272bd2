#!/usr/bin/env bash
# bollard, a Rust Docker client, gets the same results through the proxy as directly.
# Long: scheduled first.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

program=$(cargo build --quiet --locked --manifest-path "$CLIENTS/bollard/Cargo.toml" --target-dir "$CLIENTS/bollard/target" \
  --message-format json-render-diagnostics | jq -r '.executable // empty')
launch_up 1
library_calls() { on 1 "$program" "${1#unix://}"; }
assert_same_through_proxy library_calls
input=$(head -c 300000 /dev/zero | tr '\0' x | md5sum)
assert_outcomes 'run: "hi\n"' "attach: (\"$input\\n\", 0)" 'attach tty: ("hello\r\nhello\r\n", 0)' \
  'exec: (Some(3), "err\nout\n")' 'exec tty: (Some(4), "/dev/pts/0\r\n")' "exec input: (Some(0), \"$input\\n\")" \
  'stats: [true]' 'logs tail: 1' 'stat: ("big", 20000000)' 'paused: Some(PAUSED)' 'stopped: Some(EXITED)' 'wait: 137' \
  'restarts: (5, Some(1))' 'events: ["create", "destroy"]' 'volume: "calls"' 'its networks: Some(["calls"])' \
  'built: "made\n"' 'build fails: Docker stream error: The command '"'/bin/sh -c exit 3'"' returned a non-zero code: 3' \
  'commit: Some(["large:1"])' 'save: true' 'load: ["Loaded image: large:1\n"]' 'loaded: true'
launch_down
