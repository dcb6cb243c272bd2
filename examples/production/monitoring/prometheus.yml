global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The daemon of every host. The catalog lists them for this filter, at an address that only this
  # container has.
  - job_name: weave
    docker_sd_configs:
      - host: unix:///catalog/docker.sock
        refresh_interval: 15s
        filters:
          - {name: label, values: [works.weave.metrics]}
    relabel_configs:
      - source_labels: [__meta_docker_container_label_works_weave_metrics]
        target_label: __metrics_path__
      - source_labels: [__meta_docker_container_name]
        regex: /(.*)
        target_label: instance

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
      # The job is a task's service, or a container's project and service.
      - source_labels: [__meta_docker_container_name]
        regex: /([^.]+)\..*
        target_label: job
      - source_labels:
          - __meta_docker_container_label_com_docker_compose_project
          - __meta_docker_container_label_com_docker_compose_service
        separator: /
        regex: (.+/.+)
        target_label: job
