#!/usr/bin/env bash
# An address that a script has reserved under a name of its own, not for a container, outlasts an upgrade.
. "$(dirname "$0")/common.sh"

WEAVE_PASSWORD=secret-password PROGRAM=$OLD launch_up 1
allocated=$(weave 1 ipam allocate appliance 2>/dev/null)
quietly weave 1 ipam claim printer 10.40.0.77/12

is_kept() { prints "$allocated" weave 1 ipam lookup appliance && prints 10.40.0.77/12 weave 1 ipam lookup printer; }

upgrade_by_launch 1
# The daemon needs up to 70 s to reclaim an address that it takes for leaked.
stays 75 is_kept

run 1 later weave
assert_ne "$(address 1 later weave)" "${allocated%/*}" "a new container's address and the reserved one"
