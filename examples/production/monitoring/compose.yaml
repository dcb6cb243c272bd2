# Prometheus, with Weave Net's alert rules. See ../../../docs/guides/production-standalone.md.
name: monitoring
services:
  prometheus:
    image: prom/prometheus:v3
    restart: unless-stopped
    # Only root can open the catalog's socket.
    user: root
    volumes:
      - /run/weave/catalog/web:/catalog:ro
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - data:/prometheus
    networks: [web]
    labels:
      works.weave.publish: "127.0.0.1:9090:9090"
      # This is how the host appears when it connects to 127.0.0.1.
      works.weave.allow: "169.254.64.1:9090"
      # List your Alertmanager here, unless it is on the network `web`.
      works.weave.egress: none
volumes:
  data:
networks:
  web:
    external: true
