global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The daemon of every host. prepare-host.sh gives them this name.
  - job_name: weave
    dns_sd_configs:
      - {names: [weave-metrics.weave.local.], type: A, port: 6782, refresh_interval: 15s}

  # Every container on the network `web` that has the label prometheus.port, on any host.
  - job_name: containers
    docker_sd_configs:
      - host: unix:///catalog/docker.sock
        refresh_interval: 15s
        filters:
          - {name: label, values: [prometheus.port]}
    relabel_configs:
      - source_labels: [__meta_docker_network_ip, __meta_docker_container_label_prometheus_port]
        separator: ":"
        target_label: __address__
      - source_labels:
          - __meta_docker_container_label_com_docker_compose_project
          - __meta_docker_container_label_com_docker_compose_service
        separator: /
        target_label: job
