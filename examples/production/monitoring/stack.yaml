# Prometheus in a swarm, with Weave Net's alert rules. See ../../../docs/guides/production.md.
version: "3.8"

services:
  prometheus:
    image: prom/prometheus:v3
    # Only root can open the catalog's socket.
    user: root
    volumes:
      - /run/weave/catalog/web:/catalog:ro
      - data:/prometheus
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    networks: [web]
    labels:
      works.weave.publish: "127.0.0.1:9090:9090"
      # List your Alertmanager here, unless it is on the network `web`.
      works.weave.egress: none
    deploy:
      labels:
        # This is how the node appears when it connects to 127.0.0.1.
        works.weave.allow: "169.254.64.1:9090"
      # The volume exists on one node only.
      placement:
        constraints: [node.hostname == host1]

# Swarm cannot change a config. After changing a file, raise the number in its name.
configs:
  prometheus:
    name: monitoring_prometheus_1
    file: prometheus.yml
  alerts:
    name: monitoring_alerts_1
    file: ../../monitoring/alerts.yml

volumes:
  data:

networks:
  web:
    external: true
