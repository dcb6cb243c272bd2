# A Redis Cluster, whose members remember each other's addresses. See ../README.md.
version: "3.8"

services:
  node:
    image: redis:7-alpine
    # The cluster has no password, so every container on the network can use it.
    command: >
      sh -c 'mkdir -p /data/$$SLOT &&
      exec redis-server --dir /data/$$SLOT --appendonly yes --protected-mode no
      --cluster-enabled yes --cluster-node-timeout 5000'
    environment:
      SLOT: "{{.Task.Slot}}"
    labels:
      works.weave.fixed-ip: 10.90.0.11-10.90.0.13
    # A slot's data must follow it to another node, as its address does.
    volumes:
      - ${DATA:?set DATA to a directory that all nodes share}:/data
    deploy:
      replicas: 3

networks:
  # A stack file cannot give a network the --ip-range that fixed addresses need.
  default:
    name: fixed
    external: true
