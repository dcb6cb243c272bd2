#!/usr/bin/env bash
# Builds the static binary and assembles the bundle for `docker plugin create` in plugin/.
# BINARY=path uses a prebuilt static binary. ARCH=amd64 or arm64 selects the target (default:
# native). PROFILE selects a profile of Cargo.toml (default: release).
set -euo pipefail
shopt -s inherit_errexit

cd "$(dirname "$0")/.."

fail() { echo "plugin: $*" >&2; exit 1; }

build() {
  local cargo_version needed target host profile=${PROFILE:-release} directory with_tests=()
  directory=$profile
  case $profile in
    release) echo 'Building the optimised binary. The first build takes 10 to 20 minutes on two cores.' >&2 ;;
    dev) echo 'Building an unoptimised binary. The first build takes 3 to 7 minutes on two cores.' >&2 && directory=debug ;;
    gate) ;;
    *) fail "expected PROFILE=release, dev or gate, got '$profile'" ;;
  esac
  # The tests' own dependencies enable more features in ours. Selecting any test does so here too,
  # or else the tests would build everything again.
  [[ $profile == release ]] || with_tests=(--test documents)

  command -v cargo >/dev/null || fail "cargo is missing: run 'make deps'"
  cargo_version=$(cargo --version | cut -d' ' -f2)
  needed=$(sed -n 's/^channel = "\(.*\)"$/\1/p' rust-toolchain.toml)
  [[ $(printf '%s\n' "$needed" "$cargo_version" | sort -V | head -n 1) == "$needed" ]] ||
    fail "cargo $cargo_version is too old, $needed is needed: install rustup, which selects that version"
  host=$(rustc -vV | sed -n 's/^host: //p')
  case ${ARCH:-} in
    '') target=$host ;;
    amd64) target=x86_64-unknown-linux-gnu ;;
    arm64) target=aarch64-unknown-linux-gnu ;;
    *) fail "expected ARCH=amd64 or ARCH=arm64, got '$ARCH'" ;;
  esac
  if [[ $target != "$host" ]]; then
    local gcc=${target%%-*}-linux-gnu-gcc variable=${target^^}
    if ! command -v "$gcc" >/dev/null || ! compgen -G "$(rustc --print target-libdir --target "$target")/libstd-*" >/dev/null; then
      fail "compiler or Rust's library for $ARCH is missing: run 'make deps ARCH=$ARCH'"
    fi
    export "CARGO_TARGET_${variable//-/_}_LINKER=$gcc"
  fi
  # RUSTFLAGS would replace the flags of .cargo/config.toml.
  [[ ! -v RUSTFLAGS ]] || RUSTFLAGS+=' -C target-feature=+crt-static'
  cargo build --profile "$profile" --locked --bin weave "${with_tests[@]}" --target "$target" >&2
  echo "${CARGO_TARGET_DIR:-target}/$target/$directory/weave"
}

binary=${BINARY:-}
[[ -n $binary ]] || binary=$(build)
# The rootfs has no dynamic loader.
if command -v readelf >/dev/null && [[ $(readelf --program-headers "$binary") == *INTERP* ]]; then
  fail "$binary is not static"
fi

rm -rf plugin.new
install -D -m 755 "$binary" plugin.new/rootfs/weave
# Docker compresses the file for every plugin that the lab creates, and half of it would be symbols.
[[ ${PROFILE:-release} == release || -n ${BINARY:-}${ARCH:-} ]] || strip plugin.new/rootfs/weave
install -m 644 config.json plugin.new/config.json

size=$(du -sb plugin.new | cut -f1)
mkdir -p plugin
rm -rf plugin/config.json plugin/rootfs
mv plugin.new/* plugin/
rmdir plugin.new
printf 'plugin/: %d.%d MB\n' $((size / 1048576)) $((size % 1048576 * 10 / 1048576))
