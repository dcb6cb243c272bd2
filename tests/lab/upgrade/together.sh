#!/usr/bin/env bash
# usage: together.sh standalone|swarm
#
# Upgrades three hosts whose version cannot work with the new one. That is an outage until the last
# host is upgraded. Afterwards, and after a reboot, nothing may be missing.
mode=$1
. "$(dirname "$0")/common.sh"
. "$(dirname "$0")/$mode.sh"

reports_incompatibility() { # N
  report "$1" | jq -e 'any(.own_warnings[], .warnings[]; .code == "host-incompatible" and .outage)'
}

scenario 'the previous version'
deploy secret-password
assert_serves

if [[ $mode == standalone ]]; then
  scenario 'a failed upgrade'
  assert_rolls_back
fi

scenario 'mixed versions are an outage'
promised=$(promises) running=$(running_containers)
upgrade 1
wait_for 30 reports_incompatibility 1
assert_exit 1 host-incompatible weave 1 status --check

scenario 'all hosts are upgraded'
upgrade 2
upgrade 3
mesh_ready 3
assert_serves
assert_eq "$(promises)" "$promised" 'identities, subnets and reservations'
assert_grows 1
assert_serves
assert_no_outage
assert_eq "$(running_containers)" "$running" 'the running containers'

scenario 'a reboot of all hosts'
reboot_all
wait_for_containers
assert_serves
assert_grows 2
assert_eq "$(promises)" "$promised" 'identities, subnets and reservations'
