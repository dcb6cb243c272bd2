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
        expr: count by (code, subject) (weave_warning{outage="true"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.code }} {{ $labels.subject }}, seen by {{ $value }} hosts"
          remedy: "Run weave status on any host for the details, and see weave help {{ $labels.code }}."
      - alert: WeaveWarning
        expr: count by (code, subject) (weave_warning{outage="false"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.code }} {{ $labels.subject }}, seen by {{ $value }} hosts"
          remedy: "Run weave status for the details, and see weave help {{ $labels.code }}."
      - alert: WeaveMeshInTwo
        expr: count(weave_build_info) > min(weave_peers{reachable="true"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The mesh is partitioned: some hosts cannot reach all the others"
          remedy: "Reconnect the partitions with weave connect HOST."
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
      - alert: WeaveUpstreamDnsFails
        expr: rate(weave_dns_upstream_failures_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Upstream DNS server {{ $labels.server }} is not responding to {{ $labels.instance }}"
          remedy: "Check /etc/resolv.conf on the host. weaveDNS forwards external queries to the servers listed there."
      - alert: WeavePolicyViolations
        expr: rate(weave_policy_violations_total{reason!="audited"}[5m]) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Network policy on {{ $labels.instance }} keeps dropping {{ $labels.reason }} packets of {{ or $labels.service \"a container\" }} on network {{ $labels.network }}"
          remedy: "Run weave flows --denied to see the clients. If one is legitimate, add it to the label works.weave.allow."
      - alert: WeaveOutboundDenials
        expr: rate(weave_policy_outbound_denials_total[5m]) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Outbound policy on {{ $labels.instance }} keeps denying {{ or $labels.service \"a container\" }}"
          remedy: "Run weave flows --denied to see the destinations. If one is legitimate, add it to the label works.weave.egress."
