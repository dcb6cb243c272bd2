#!/usr/bin/env bash
# Unpacks packages of a Debian suite into DIR, which is replaced, and lists their versions in
# DIR/versions. With --dependencies, also unpacks what they depend on. Does not modify the machine's
# packages or apt lists.
set -euo pipefail

download=(download)
if [[ ${1:-} == --dependencies ]]; then
  download=(install --yes --download-only --no-install-recommends)
  shift
fi
(($# >= 3)) || { echo "usage: unpack.sh [--dependencies] SUITE DIR PACKAGE..." >&2; exit 2; }
suite=$1 into=$2
mirror=$("$(dirname "$0")/mirror.sh")
[[ -n $mirror ]] || { echo "no Debian mirror among this machine's package sources: name one with WEAVE_LAB_MIRROR" >&2; exit 1; }

apt=$(mktemp -d)
trap 'rm -rf "$apt"' EXIT
mkdir -p "$apt/state/lists/partial" "$apt/cache/archives/partial"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$apt/sources.list"
# The lock would be beside the status file, and thus shared with every other run of this script.
options=(
  -o Debug::NoLocking=true
  -o Dir::State="$apt/state" -o Dir::State::status=/dev/null -o Dir::Cache="$apt/cache"
  -o Dir::Etc::sourcelist="$apt/sources.list" -o Dir::Etc::sourceparts=/dev/null
  -o Dir::Etc::preferencesparts=/dev/null -o Acquire::Languages=none -o Acquire::Retries=3 -o APT::Sandbox::User=root
)
apt-get "${options[@]}" -qq update >&2
(cd "$apt/cache/archives" && apt-get "${options[@]}" -qq "${download[@]}" "${@:3}" >&2)

rm -rf "$into.new"
mkdir -p "$into.new"
for deb in "$apt"/cache/archives/*.deb; do
  dpkg -x "$deb" "$into.new"
  dpkg-deb --show "$deb" >>"$into.new/versions"
done
rm -rf "$into"
mv "$into.new" "$into"
