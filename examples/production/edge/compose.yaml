# The reverse proxy. See ../../../docs/guides/production-standalone.md.
name: edge
services:
  traefik:
    image: traefik:v3.7
    restart: unless-stopped
    command:
      - --providers.docker.endpoint=unix:///catalog/docker.sock
      - --providers.docker.exposedbydefault=false
      - --entrypoints.web.address=:80
      - --entrypoints.web.asdefault=true
      # After its stop signal, it keeps accepting connections until all hosts have turned away.
      - --entrypoints.web.transport.lifecycle.requestacceptgracetimeout=2s
      - --entrypoints.traefik.address=:8080
      - --metrics.prometheus=true
      - --ping=true
      - --global.checknewversion=false
    healthcheck:
      test: [CMD, traefik, healthcheck, --ping]
      interval: 5s
    volumes:
      - /run/weave/catalog/web:/catalog:ro
    networks: [web]
    labels:
      works.weave.publish: "80"
      works.weave.allow: "*:80, monitoring/prometheus:8080"
      # A container on an internal network needs this label to publish a port.
      works.weave.egress: none
      prometheus.port: "8080"
networks:
  web:
    external: true
