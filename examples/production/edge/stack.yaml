# The reverse proxy of a swarm. See ../../../docs/guides/production.md.
version: "3.8"

services:
  traefik:
    image: traefik:v3.7
    command:
      - --providers.docker.endpoint=unix:///catalog/docker.sock
      - --providers.docker.exposedbydefault=false
      # Swarm withdraws a task two seconds before it stops, and Traefik must follow within that time.
      - --providers.providersthrottleduration=200ms
      - --providers.file.filename=/tls.yaml
      - --entrypoints.web.address=:80
      - --entrypoints.web.http.redirections.entrypoint.to=websecure
      - --entrypoints.websecure.address=:443
      - --entrypoints.websecure.asdefault=true
      - --entrypoints.websecure.http.tls=true
      - --ping=true
      - --global.checknewversion=false
    healthcheck:
      test: [CMD, traefik, healthcheck, --ping]
      interval: 5s
    volumes:
      - /run/weave/catalog/web:/catalog:ro
    configs:
      - {source: tls, target: /tls.yaml}
    secrets: [cert, key]
    networks: [web]
    labels:
      works.weave.publish: "80, 443"
      # A container on an internal network needs this label to publish a port.
      works.weave.egress: none
    deploy:
      mode: global
      labels:
        works.weave.allow: "*:80, *:443"

# Swarm cannot change a config or a secret. After changing a file, raise the number in its name.
configs:
  tls:
    name: edge_tls_1
    file: tls.yaml

secrets:
  cert:
    name: edge_cert_1
    file: cert.pem
  key:
    name: edge_key_1
    file: key.pem

networks:
  # The sites join this network, and Traefik and Prometheus find them in its catalog.
  web:
    name: web
    internal: true
    driver: weave:latest
    driver_opts:
      works.weave.catalog: traefik.,prometheus.
      # A service without a label of its own admits only its stack, and so no other customer.
      works.weave.allow: ./*
    ipam:
      driver: weave:latest
