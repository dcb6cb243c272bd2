#!/usr/bin/env bash
# Takes the shop in examples/ from audit to enforcement with Compose on standalone hosts.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
. "$LIB/readme.sh"
document=$REPO/examples/README.md readme_runner=typed_in_examples

cp -rT "$REPO/examples" "$WORK/examples"
# Compose 1 does not set this.
echo COMPOSE_PROJECT_NAME=shop >"$WORK/examples/policy/.env"
launch_up 2
for number in 1 2; do readme_prepare $number; done
readme_follow 'Audit with Compose'
for number in 1 2; do wait_for 30 has_suggestion $number; done
assert_contains "$(weave 2 flows | tr -s ' ')" 'shop/api shop/db 5432/tcp audited'
readme_follow 'Enforce with Compose'
assert_shop_is_protected 1
for number in 1 2; do clean_host $number; done
launch_down
