#!/bin/sh
# Creates the network that the projects share. Run it on every host, after `weave launch`.
set -eu

# This fails with an explanation unless Weave Net is running.
weave status >/dev/null

# Networks of the same name are one network across all hosts. This one is internal, so a container
# reaches only the outside addresses in its label works.weave.egress. Traefik and Prometheus find its
# containers in its catalog, and one without a label of its own admits only its project.
docker network inspect web >/dev/null 2>&1 ||
  docker network create --internal -d weaveworks/net-plugin:latest \
    --ipam-driver weaveworks/net-plugin:latest --ipam-opt works.weave.network=web \
    -o works.weave.catalog=traefik.,prometheus. -o 'works.weave.allow=./*' web
