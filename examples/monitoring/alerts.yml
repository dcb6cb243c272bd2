# Prometheus alert rules for Weave Net. Load them with `rule_files: [alerts.yml]`.
# An alert is critical if users are affected.
groups:
  - name: weave
    rules:
      - alert: WeaveDown
        expr: up{job="weave"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The Weave Net daemon on {{ $labels.instance }} is not responding"
          remedy: "Check the log with weave logs (plugin) or journalctl -u weave (systemd service)."
      - alert: WeaveOutage
        expr: max(weave_outages) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "weave status --check fails"
          remedy: "Run weave status to see the cause and the remedy."
      - alert: WeaveProblems
        expr: max(weave_problems - weave_outages) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "weave status has shown warnings for ten minutes"
          remedy: "Run weave status to see the warnings and their remedies."
      - alert: WeaveHostOutage
        expr: weave_warning{outage="true"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.message }}"
          remedy: "{{ $labels.remedy }}"
      - alert: WeaveHostWarning
        expr: weave_warning{outage="false"}
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.message }}"
          remedy: "{{ $labels.remedy }}"
      - alert: WeavePeerUnreachable
        expr: count by (peer, id) (weave_peer_lost)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} hosts cannot reach {{ $labels.peer }}"
          remedy: "Check that the host is up, and run weave status there. Use weave remove if it will not return."
      - alert: WeaveServiceLost
        expr: count by (service) (weave_service_lost)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.service }} is down, because its host is unreachable"
          remedy: "Run weave status to see the host. Restore it, or start the service on another."
      - alert: WeaveServiceFails
        expr: count by (service) (weave_service_outage)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.service }} keeps failing, or does not run as it should"
          remedy: "Run weave status on any host for the cause and the remedy."
      - alert: WeaveMeshInTwo
        expr: count(weave_build_info) > min(weave_peers{reachable="true"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The mesh is partitioned: some hosts cannot reach all the others"
          remedy: "Reconnect the partitions with weave connect HOST."
      - alert: WeaveNoTransport
        expr: weave_peer_path_fault{fault="down"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no working transport to {{ $labels.peer }}"
          remedy: "Run weave status for the cause. The hosts need the same WEAVE_PORT, and UDP ports 6783 and 6784 open between them."
      - alert: WeavePathFallback
        expr: weave_peer_path_fault{fault=~"tcp|relayed"}
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Traffic from {{ $labels.instance }} to {{ $labels.peer }} takes a slower path: {{ $labels.fault }}"
          remedy: "Allow UDP port 6783 between the hosts. If both are behind a NAT, forward that port to one of them."
      - alert: WeavePathLossy
        expr: avg_over_time(weave_peer_loss_ratio[2m]) >= 0.05 and ignoring (fault) weave_peer_path_fault{fault="lossy"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the probes from {{ $labels.instance }} to {{ $labels.peer }} are lost"
          remedy: "Look for a saturated or faulty link, with mtr and ip -s link on both hosts."
      - alert: WeaveAddressesRunOut
        expr: max by (network) (weave_network_used_addresses / weave_network_usable_addresses) > 0.9
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the addresses of network {{ $labels.network }} are in use"
          remedy: "Stop containers that are not needed, or recreate the network with a larger --subnet or --ip-range."
      - alert: WeaveAddressesUnreachable
        expr: max(weave_ipam_unreachable_percentage) / 100 > 0.1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Unreachable hosts own {{ $value | humanizePercentage }} of the address range"
          remedy: "Use weave remove to reclaim the addresses of hosts that will not return."
      - alert: WeaveAllocationsWait
        expr: weave_ipam_pending_allocates + weave_ipam_pending_claims > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Containers on {{ $labels.instance }} are waiting for IP addresses"
          remedy: "Run weave status ipam to see what is blocking allocation."
      - alert: WeaveNamesNotServed
        expr: weave_dns_serving == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "weaveDNS is not serving on {{ $labels.instance }}"
          remedy: "Run weave status dns to see the cause."
      - alert: WeaveUpstreamDnsFails
        expr: rate(weave_dns_upstream_failures_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Upstream DNS server {{ $labels.server }} is not responding to {{ $labels.instance }}"
          remedy: "Check /etc/resolv.conf on the host. weaveDNS forwards external queries to the servers listed there."
      - alert: WeavePolicyViolations
        expr: increase(weave_policy_violations_total{reason!="audited"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Network policy on {{ $labels.instance }} dropped {{ $labels.reason }} packets of {{ or $labels.service \"a container\" }} on network {{ $labels.network }}"
          remedy: "Run weave flows --denied to see the clients. If one is legitimate, add it to the label works.weave.allow."
      - alert: WeavePublishedPortFull
        expr: increase(weave_published_port_over_limit_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Published port {{ $labels.port }} on {{ $labels.instance }} has too many connections"
          remedy: "Ban the clients in DOCKER-USER, or raise net.netfilter.nf_conntrack_max."
