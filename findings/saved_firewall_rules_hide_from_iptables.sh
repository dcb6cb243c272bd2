#!/usr/bin/env bash
# nftables 1.0.6 and iptables 1.8.9 (`nf_tables`): do Docker's iptables rules survive `nft list
# ruleset` followed by `nft -f`, which is how the `nftables` service loads rules?
#
# Expected: yes, since both tools use the same kernel tables. Otherwise loading the file fails.
#
# Observed: the rules load and take effect, but iptables no longer recognises them. It does not list
# the table ("incompatible, use 'nft' tool") or find its own rule with `-C` or `-D`. A program that
# checks first, like Docker, adds a duplicate and cannot remove the original. Saved as JSON (`nft
# -j`), the rules cannot be loaded at all: the output has "xt" in place of `masquerade`.
#
# Requires root, Debian 12 and its package registry. Runs in a temporary namespace.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2 iptables=1.8.9-2 libxtables12=1.8.9-2 \
  libnftnl11=1.2.4-2
for package in *.deb; do dpkg -x "$package" tools; done

cat >firewall.sh <<'FIREWALL'
set -euo pipefail
export LD_LIBRARY_PATH=$PWD/tools/usr/lib/x86_64-linux-gnu XTABLES_LIBDIR=$PWD/tools/usr/lib/x86_64-linux-gnu/xtables
nft=tools/usr/sbin/nft
iptables() { tools/usr/sbin/xtables-nft-multi iptables -t nat "$@"; }
"$nft" --version | grep 'v1\.0\.6'
iptables --version | grep 'v1\.8\.9 (nf_tables)'

rule=(POSTROUTING -s 172.18.0.0/16 ! -o docker0 -j MASQUERADE)
iptables -A "${rule[@]}"
iptables -C "${rule[@]}"
"$nft" list ruleset >saved
"$nft" -j list ruleset >saved.json

echo '-- loaded from text'
"$nft" flush ruleset
"$nft" -f saved
"$nft" list ruleset | tee loaded
grep -q 'ip saddr 172.18.0.0/16 .* masquerade' loaded
for what in -C -D; do
  ! iptables "$what" "${rule[@]}" 2>refusal
  grep 'does a matching rule exist' refusal
done
! iptables -S 2>refusal
grep incompatible refusal
iptables -A "${rule[@]}"
iptables -C "${rule[@]}"
[[ $("$nft" list ruleset | grep -c masquerade) == 2 ]]

echo '-- loaded from JSON'
"$nft" flush ruleset
! "$nft" -j -f saved.json 2>refusal
grep -m1 'unsupported xtables compat expression' refusal
FIREWALL
unshare --net bash firewall.sh
