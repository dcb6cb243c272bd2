# Prometheus alert rules for Weave Net. Load them with `rule_files: [alerts.yml]`.
groups:
  - name: weave
    rules:
      - alert: WeaveDown
        expr: up{job="weave"} == 0
        for: 2m
        annotations:
          summary: "The Weave Net daemon on {{ $labels.instance }} is not responding"
          remedy: "Check the log with weave logs (plugin) or journalctl -u weave (systemd service)."
      - alert: WeaveProblems
        expr: weave_problems > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} warnings"
          remedy: "Run weave status to see the warnings and their remedies."
      - alert: WeavePeerUnreachable
        expr: weave_peers{reachable="false"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} peers"
          remedy: "Run weave status connections to see the cause. Use weave rmpeer for peers that will not return."
      - alert: WeaveMeshInTwo
        expr: count(count by (id) (weave_mesh_records)) > min(weave_peers{reachable="true"})
        for: 5m
        annotations:
          summary: "The mesh is partitioned: some hosts cannot reach all known peers"
          remedy: "Reconnect the partitions with weave connect HOST."
      - alert: WeaveNoTransport
        expr: weave_peer_transport{transport="none"} == 1
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} has no working transport to {{ $labels.peer }}"
          remedy: "Open UDP ports 6783 and 6784 between the hosts. Run weave status peers to see which paths were probed."
      - alert: WeaveAddressesRunOut
        expr: weave_ipam_used_addresses / weave_max_ips > 0.9
        for: 15m
        annotations:
          summary: "More than 90% of the address range is in use"
          remedy: "Remove unused networks and containers, or use a larger IPALLOC_RANGE."
      - alert: WeaveAddressesUnreachable
        expr: weave_ipam_unreachable_percentage > 10
        for: 1h
        annotations:
          summary: "Unreachable peers own {{ $value }}% of the address range"
          remedy: "Use weave rmpeer to reclaim the addresses of peers that will not return."
      - alert: WeaveAllocationsWait
        expr: weave_ipam_pending_allocates + weave_ipam_pending_claims > 0
        for: 1m
        annotations:
          summary: "Containers on {{ $labels.instance }} are waiting for IP addresses"
          remedy: "Run weave status ipam to see what is blocking allocation."
      - alert: WeaveNamesNotServed
        expr: weave_dns_serving == 0
        for: 2m
        annotations:
          summary: "weaveDNS is not serving on {{ $labels.instance }}"
          remedy: "Run weave status dns to see the cause."
      - alert: WeaveUpstreamDnsFails
        expr: rate(weave_dns_upstream_failures_total[5m]) > 1
        for: 10m
        annotations:
          summary: "Upstream DNS server {{ $labels.server }} is not responding to {{ $labels.instance }}"
          remedy: "Check /etc/resolv.conf on the host. weaveDNS forwards external queries to the servers listed there."
      - alert: WeavePolicyViolations
        expr: increase(weave_policy_violations_total{reason!="audited"}[10m]) > 0
        annotations:
          summary: "Network policy on {{ $labels.instance }} dropped {{ $labels.reason }} packets of {{ or $labels.service \"a container\" }} on network {{ $labels.network }}"
          remedy: "Run weave flows --denied to see the clients. If one is legitimate, add it to the label works.weave.allow."
      - alert: WeavePublishedPortFull
        expr: increase(weave_published_port_over_limit_total[10m]) > 0
        annotations:
          summary: "Published port {{ $labels.port }} on {{ $labels.instance }} has too many connections"
          remedy: "Ban the clients in DOCKER-USER, or raise net.netfilter.nf_conntrack_max."
