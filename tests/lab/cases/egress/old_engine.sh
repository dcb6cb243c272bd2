#!/usr/bin/env bash
# An Engine that may forward the queries of an internal network starts no container with the label.
. "$(dirname "$0")/../../lib/hosts.sh"
export ENGINE=20.10 LAB_TEMPLATES=

mesh_up 1
network 1 web --internal --subnet 10.40.0.0/16
assert_refused 'upgrade to Engine 26 or later' d 1 run --rm --network web --label works.weave.egress=none lab true
