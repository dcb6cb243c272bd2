#!/bin/sh
# Creates the networks that the projects share. Run it on every host, after `weave launch`.
set -eu

# This fails with an explanation unless Weave Net is running.
weave status >/dev/null

# Networks of the same name are one network across all hosts. They are internal, so a container
# reaches only the outside addresses in its label works.weave.egress.
create() { # NAME [OPTION...]
  docker network inspect "$1" >/dev/null 2>&1 ||
    docker network create --internal -d weaveworks/net-plugin:latest \
      --ipam-driver weaveworks/net-plugin:latest --ipam-opt "works.weave.network=$1" "$@"
}

# Traefik and Prometheus find this network's containers in its catalog.
create web -o works.weave.catalog=traefik.,prometheus.

# The daemon serves its metrics on a network that only Prometheus joins. All hosts have the same
# name there, so Prometheus needs no list of them.
create metrics
address=$(weave expose -h weave-metrics metrics)
weave launch --status-addr "$address:6782"
