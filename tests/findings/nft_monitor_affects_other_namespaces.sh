#!/usr/bin/env bash
# nftables 1.0.6 (Linux 7.3): does `nft monitor` in one network namespace cost the others anything?
#
# Expected: no. Each namespace has its own ruleset, and the monitor sees only the changes to its own.
#
# Observed: while any namespace has a monitor, the kernel builds a notification for every set element
# that a transaction adds in any other, and keeps them all until the commit ends. Nobody receives them.
# Adding 20,000 addresses took about 2 MB of kernel memory without a monitor, and about 160 MB with one.
#
# Requires root, Debian 12 and its package registry, and a machine on which nothing else follows
# nftables. Runs in temporary namespaces.
set -euo pipefail

work=$(mktemp -d)
monitor=
trap '[[ -z $monitor ]] || kill $monitor; rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2
for package in *.deb; do dpkg -x "$package" tools; done
export LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu
nft=$work/tools/usr/sbin/nft
"$nft" --version | grep -q 'v1.0.6'

{
  echo 'table ip t { set s { type ipv4_addr; elements = {'
  for ((number = 0; number < 20000; number++)); do echo "10.0.$((number / 256)).$((number % 256)),"; done
  echo '} }; }'
} >ruleset

# Prints by how many MB the kernel's slabs grow at most while a new namespace loads the ruleset.
growth() {
  python3 - "$nft" <<'PYTHON'
import subprocess, sys

def slabs():
    with open("/proc/meminfo") as lines:
        return next(int(line.split()[1]) for line in lines if line.startswith("SUnreclaim"))

before = peak = slabs()
load = subprocess.Popen(["unshare", "--net", sys.argv[1], "-f", "ruleset"])
while load.poll() is None:
    peak = max(peak, slabs())
assert load.returncode == 0
print((peak - before) // 1024)
PYTHON
}

alone=$(growth)
unshare --net "$nft" monitor >events &
monitor=$!
sleep 1
monitored=$(growth)

echo "without a monitor: $alone MB; with one in another namespace: $monitored MB; events seen: $(wc -l <events)"
((alone < 20 && monitored > 40)) && [[ ! -s events ]]
