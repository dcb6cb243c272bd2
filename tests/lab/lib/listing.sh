# Compares nftables tables with their listings in tests/golden/nftables. Source after hosts.sh.
# shellcheck shell=bash

LISTINGS=$REPO/tests/golden/nftables
# Each version of `nft` prints some expressions differently. This is Debian 12's.
LISTING_VERSION=v1.0.6

# Prints all families of a table without counters or elements. The chains and sets are sorted,
# because their order depends on timing. RENAME is a sed script for the names that differ each time.
listing() { # TABLE WHERE...
  local family
  for family in $("${@:2}" nft list tables | awk -v name="$1" '$3 == name {print $2}'); do
    "${@:2}" nft --stateless --terse list table "$family" "$1"
  done | sed -E "${RENAME:-}" | python3 -S -c '
import re, sys
tables = re.findall(r"^(table .*?)\n(.*?)^}", sys.stdin.read(), re.M | re.S)
for head, body in sorted(tables):
    objects = re.findall(r"^\t\w.*?^\t}\n", body, re.M | re.S)
    objects.sort(key=lambda text: (text.startswith("\tchain"), text))
    print(head, "\n".join(objects) + "}", sep="\n")'
}

matches_listing() { listing "$@" | diff -u "$LISTINGS/${LISTING:-$1}.nft" -; } # TABLE WHERE...

# LISTING names the file if the table does not. With GOLDEN=add, first rewrites the file, once the table has stopped changing.
assert_listing() { # TABLE WHERE...
  local version
  version=$(nft --version)
  if [[ $version != *" $LISTING_VERSION "* ]]; then
    echo "skipped: the listing of $1 needs nftables $LISTING_VERSION"
    return
  fi

  if [[ ${GOLDEN:-} == add ]]; then
    until listing "$@" >"$LISTINGS/${LISTING:-$1}.nft" && pause 1 && matches_listing "$@"; do :; done
  fi
  [[ -s $LISTINGS/${LISTING:-$1}.nft ]] || fail "there is no listing of $1"
  wait_for 15 matches_listing "$@"
}
