#!/usr/bin/env bash
# Installs the build and runtime dependencies on Debian and Ubuntu. The arguments `demo`, `kernels`
# and `release` add those of `make demo`, `make kernel-test` and `make release`, and `tests` those of
# all other checks, tests and benchmarks. Downloads only what is missing, and nothing listens on a port.
# `long` adds what `make test` does not need.
# ARCH=amd64 or arm64 adds the toolchain for that architecture.
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive

cd "$(dirname "$0")/.."
rust=$(sed -n 's/^channel = "\(.*\)"$/\1/p' rust-toolchain.toml)

packages=(
  gcc libc6-dev make ca-certificates # to build and install
  docker.io iproute2 iptables           # to run
)
for_lab=(jq iperf3 socat tcpdump busybox-static iputils-ping curl procps util-linux perl-base)
for_tests=(
  ethtool kmod nftables openssl python3 python3-jsonschema docker-compose python3-venv shellcheck dnsmasq-base
  ansible-core python3-configobj python3-jsonpatch python3-requests # the last three for cloud-init
  wireguard-go wireguard-tools
  redis-tools dnsperf # for the benches
)
# Tools that Debian does not package are installed here.
tools=/opt/weave-net-tools
from_conda_forge=(actionlint=1.7.12 cargo-deny=0.19.0 cargo-nextest=0.9.132 ruff=0.16.9)
# These stay out of PATH, where Debian's Compose 1.29 serves the oldest engine.
for_cases=(docker-compose=5.5.1 etcd=3.4.16 traefik=3.7.1)
case ${1:-} in
  '') ;;
  long) packages+=(chromium g++ default-jdk-headless git golang-go musl-tools nodejs python3-pip) ;;
  demo) packages+=("${for_lab[@]}") ;;
  kernels) packages+=(qemu-system-x86 busybox-static jq nftables ethtool) ;;
  release) packages+=(python3-venv) ;;
  tests) packages+=("${for_lab[@]}" "${for_tests[@]}") ;;
  *) echo "deps: expected 'demo', 'kernels', 'long', 'release', 'tests' or nothing, got '$1'" >&2; exit 1 ;;
esac

if ! command -v apt-get >/dev/null; then
  echo "deps: this system has no apt, so nothing is installed. You need Rust $rust and the equivalents of: ${packages[*]}" >&2
  exit 0
fi

# A cross compiler, if needed.
machine=$(dpkg --print-architecture)
ARCH=${ARCH:-$machine}
if [[ $ARCH != "$machine" ]]; then
  case $ARCH in
    amd64) packages+=(gcc-x86-64-linux-gnu libc6-dev-amd64-cross) target=x86_64-unknown-linux-gnu ;;
    arm64) packages+=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross) target=aarch64-unknown-linux-gnu ;;
    *) echo "deps: expected ARCH=amd64 or ARCH=arm64, got '$ARCH'" >&2; exit 1 ;;
  esac
fi

missing=()
for package in "${packages[@]}"; do
  dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
done
# An engine installed from another source is sufficient.
if command -v dockerd >/dev/null; then
  kept=()
  for package in "${missing[@]}"; do [[ $package == docker.io ]] || kept+=("$package"); done
  missing=("${kept[@]}")
fi
if [[ ${#missing[@]} -gt 0 ]] || ! command -v docker >/dev/null; then
  echo "Installing Debian packages, which takes about a minute: ${missing[*]}"
  apt-get -qq update
  # Since Debian 13 the client is a separate package, which only updated package lists reveal. A
  # client from another source (docker-ce-cli) is sufficient.
  command -v docker >/dev/null || ! apt-cache show docker-cli >/dev/null 2>&1 || missing+=(docker-cli)
  apt-get -qq install -y --no-install-recommends --no-upgrade "${missing[@]}" </dev/null >/dev/null
fi

# rustup provides cargo before it has the toolchain.
if ! cargo --version >/dev/null 2>&1; then
  if ! command -v rustup >/dev/null; then
    # Debian's cargo is too old. Debian 13 and later package rustup.
    apt-get -qq update
    apt-cache show rustup >/dev/null 2>&1 ||
      { echo "deps: Rust $rust is missing, and this Debian has no rustup: install it from rust-lang.org, then repeat" >&2; exit 1; }
    apt-get -qq install -y --no-install-recommends rustup </dev/null
  fi
  echo "Installing Rust $rust with rustup, which takes about a minute."
  rustup toolchain install "$rust" --profile minimal
fi

requirements=rootfs-build/requirements.txt
if [[ ${1:-} == release || ${1:-} == tests ]] && ! cmp -s "$requirements" $tools/python/requirements.txt; then
  /usr/bin/python3 -m venv --clear $tools/python
  $tools/python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: --requirement "$requirements"
  cp "$requirements" $tools/python/
fi

# `make test` must remain usable without these.
if [[ ${1:-} == tests && $(cat $tools/conda/installed 2>/dev/null) != "${from_conda_forge[*]} ${for_cases[*]}" ]]; then
  if command -v micromamba >/dev/null; then
    rm -rf $tools/conda
    micromamba create --quiet --yes --prefix $tools/conda --override-channels --channel conda-forge "${from_conda_forge[@]}" "${for_cases[@]}"
    for tool in "${from_conda_forge[@]%=*}"; do
      # Keep a version that the administrator has installed.
      [[ -e /usr/local/bin/$tool ]] || ln -sf "$tools/conda/bin/$tool" /usr/local/bin/
    done
    echo "${from_conda_forge[*]} ${for_cases[*]}" >$tools/conda/installed
  elif ! hash "${from_conda_forge[@]%=*}" 2>/dev/null; then
    echo "deps: 'make test-all' uses ${from_conda_forge[*]}, which Debian does not package." >&2
    echo "deps: install micromamba and repeat this command, or put the tools' own release binaries in /usr/local/bin" >&2
  fi
fi

if [[ ${1:-} == tests ]]; then
  if command -v rustup >/dev/null && ! { cargo clippy --version && cargo fmt --version; } >/dev/null 2>&1; then
    rustup component add clippy rustfmt
  fi
  # Install only the binaries: the packages would start servers at every boot.
  for program in docker-registry nginx prometheus; do
    ! command -v $program >/dev/null || continue
    unpacked=$(mktemp -d)
    trap 'rm -rf "$unpacked"' EXIT
    apt-get -qq update
    (cd "$unpacked" && apt-get -qq -o APT::Sandbox::User=root download $program)
    dpkg -x "$unpacked"/${program}_*.deb "$unpacked"
    install -m 755 "$unpacked"/usr/*bin/$program /usr/local/bin/
    rm -rf "$unpacked"
  done
fi

# Install the target's standard library from the same source as the toolchain.
if [[ $ARCH != "$machine" ]] && ! compgen -G "$(rustc --print target-libdir --target "$target")/libstd-*" >/dev/null; then
  if command -v rustup >/dev/null; then
    rustup target add "$target"
  else
    dpkg --add-architecture "$ARCH"
    apt-get -qq update
    apt-get -qq install -y --no-install-recommends "libstd-rust-dev:$ARCH" </dev/null
  fi
fi
