#!/usr/bin/env bash
# Runs Rust test binaries on Debian's kernels, each in a QEMU guest that has no disk and no network.
# The guest uses this machine's root directory, read-only, so only the kernel differs.
# usage: kernels.sh BINARY...
# KERNEL selects some of the kernels. TEST replaces the default filters, and can include options of
# the test harness. The variables PROPTEST_* and RUST_* reach the tests.
set -euo pipefail

HERE=$(cd "$(dirname "$0")" && pwd)
CACHE=${WEAVE_LAB_CACHE:-/var/cache/weave-lab}/kernels
declare -A SUITES=([5.10]=bullseye [6.1]=bookworm [6.12]=trixie)
# The tests whose outcome depends on the kernel's version. A unit test's name starts with its crate.
FILTERS=(
  policy::tests:: policy::confinement:: firewall:: linux::nftables:: linux::conntrack:: linux::route:: datapath::host::resolution::
  services::sandbox:: services::support:: services::reconciler:: pruning:: dns::intercept:: gateway:: tunnel::io::tap_reader::
  tunnel_netns::every_kind_of_frame tunnel_netns::vlan_tagged
)
# The modules that the guest can load: those for networking and 9P, and their dependencies.
MODULES='/kernel/(net/(802|8021q|9p|bridge|ipv4|ipv6|llc|netfilter|sched)/|lib/(lib)?crc|crypto/crc'
MODULES+='|drivers/virtio/|drivers/net/(dummy|macvlan|tun|veth|vxlan)|fs/(9p|fscache|netfs)/)'
# An emulated CPU is some fifty times slower, and a difference between kernels shows in few cases.
export PROPTEST_CASES=${PROPTEST_CASES:-8}
# Only detects a hang.
GUEST_SECONDS=3600

fail() { echo "kernel-test: $*" >&2; exit 1; }

# Caches the kernel's image, and an initramfs with its modules.
download() ( # KERNEL
  local into=$CACHE/$1 release
  mkdir -p "$CACHE"
  exec 9>"$CACHE/.$1.lock"
  flock 9
  [[ ! -e $into/modules.cpio ]] || return 0

  echo "Downloading Debian's Linux $1."
  "$HERE/../lab/host/unpack.sh" "${SUITES[$1]}" "$into/package" \
    '?reverse-depends(?exact-name(linux-image-amd64))'
  cp "$into"/package/boot/vmlinuz-* "$into/vmlinuz"
  release=$(basename "$into"/package/boot/vmlinuz-* | cut -d- -f2-)

  local modules=$into/root/lib/modules/$release
  rm -rf "$into/root"
  mkdir -p "$modules"
  find "$into/package" -name '*.ko*' | grep -E "$MODULES" | xargs cp -t "$modules"
  find "$modules" -name '*.xz' -exec busybox unxz {} +
  busybox depmod -b "$into/root" "$release"
  archive "$into/root" >"$into/modules.new"

  rm -rf "$into/package" "$into/root"
  mv "$into/modules.new" "$into/modules.cpio"
)

archive() { (cd "$1" && find . | busybox cpio -o -H newc 2>/dev/null); } # DIRECTORY

# Prints the names of a binary's tests, each after that of its crate, as in `linux::route::tests::a`.
list_tests() { # BINARY
  local crate=${1##*/}
  crate=${crate%-*} crate=${crate#weave_}
  "$1" --list --include-ignored --skip manual_ | sed -n "s/\(.*\): test$/$crate::\1/p"
}

# Fills the directory that the guest shares. Its script `job` leaves the file `passed` on success.
prepare() { # BINARY...
  local binary name checkout word words filters=() options=(--color never --include-ignored)
  checkout=$(realpath "$HERE/../..")
  read -ra words <<<"${TEST:-${FILTERS[*]}}"
  for word in "${words[@]}"; do
    if [[ $word == -* ]]; then options+=("$word"); else filters+=("$word"); fi
  done
  ((${#filters[@]})) || filters=("${FILTERS[@]}")
  mkdir -p "$scratch"/{shared/tests,shared/selected,root/bin}
  install "$(command -v busybox)" "$scratch/root/bin/"
  install "$HERE/kernel_init.sh" "$scratch/root/init"

  for binary in "$@"; do
    if list_tests "$binary" | grep -F "${filters[@]/#/-e}" >"$scratch/shared/selected/${binary##*/}"; then
      cp "$binary" "$scratch/shared/tests/"
    fi
  done
  # A filter that a renamed module has left behind would otherwise test nothing.
  for word in "${filters[@]}"; do
    grep -rqF "$word" "$scratch/shared/selected" || fail "no test matches '$word'"
  done

  {
    for name in PATH "${!PROPTEST_@}" "${!RUST_@}"; do echo "export $name=${!name@Q}"; done
    # Some tests read files of the checkout, which may be below /tmp.
    echo "mkdir -p ${checkout@Q} && mount --bind /run/host${checkout@Q} ${checkout@Q} || exit"
    echo 'cd /run/shared && touch running'
    for binary in "$scratch"/shared/tests/*; do
      name=${binary##*/}
      echo "tests/$name ${options[*]@Q} --exact \$(cut -d: -f3- selected/$name) || rm -f running"
    done
    echo '[[ ! -e running ]] || mv running passed'
  } >"$scratch/shared/job"
}

run_guest() { # KERNEL
  # Without RDRAND, an idle guest blocks for minutes on its first random number.
  local accelerator=(-accel tcg -cpu "qemu64,+rdrand")
  if [[ -w /dev/kvm ]] && grep -qwE 'vmx|svm' /proc/cpuinfo; then
    accelerator=(-accel kvm -cpu host)
  fi
  { cat "$CACHE/$1/modules.cpio"; archive "$scratch/root"; } >"$scratch/initramfs"
  rm -f "$scratch/shared/passed"

  timeout --foreground $GUEST_SECONDS qemu-system-x86_64 "${accelerator[@]}" -smp 2 -m 2048 \
    -nodefaults -no-reboot -display none -serial stdio \
    -kernel "$CACHE/$1/vmlinuz" -initrd "$scratch/initramfs" \
    -append 'console=ttyS0 loglevel=3 panic=-1 mitigations=off no_timer_check cryptomgr.notests random.trust_cpu=on' \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -virtfs "local,path=$scratch/shared,mount_tag=shared,security_model=none" </dev/null |
    sed -u 's/\r$//'
  [[ -e $scratch/shared/passed ]]
}

(($#)) || fail "no test binaries; usage: kernels.sh BINARY..."
[[ $(uname -m) == x86_64 ]] || fail "the guests run this machine's programs, so it must be amd64"
read -ra kernels <<<"${KERNEL:-5.10 6.1 6.12}"
for kernel in "${kernels[@]}"; do
  [[ -v SUITES[$kernel] ]] || fail "expected KERNEL=5.10, 6.1 or 6.12, got '$kernel'"
done

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
prepare "$@"

failed=()
for kernel in "${kernels[@]}"; do
  download "$kernel"
  run_guest "$kernel" || failed+=("$kernel")
done
((${#failed[@]} == 0)) || fail "tests failed on Linux ${failed[*]}"
echo "kernel-test: all tests passed on Linux ${kernels[*]}."
