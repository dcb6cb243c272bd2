# Alert rules for Prometheus: rule_files: [alerts.yml]
groups:
  - name: weave
    rules:
      - alert: WeaveDown
        expr: up{job="weave"} == 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }}: the daemon does not answer"
          remedy: "docker logs weave, or journalctl -u docker for the plugin"
      - alert: WeaveProblems
        expr: weave_problems > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} things are not as they should be"
          remedy: "weave status says which, and what to do"
      - alert: WeavePeerUnreachable
        expr: weave_peers{reachable="false"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} peers"
          remedy: "weave status connections says why; weave rmpeer for those that are gone for good"
      - alert: WeaveMeshInTwo
        expr: count(count by (id) (weave_mesh_records)) > min(weave_peers{reachable="true"})
        for: 5m
        annotations:
          summary: "the mesh is in two: some hosts reach fewer peers than others know of"
          remedy: "connect the parts: weave connect HOST"
      - alert: WeaveNoTransport
        expr: weave_peer_transport{transport="none"} == 1
        for: 2m
        annotations:
          summary: "{{ $labels.instance }}: no frames reach {{ $labels.peer }}"
          remedy: "open UDP 6783 and 6784 between the hosts; weave status peers says what was tried"
      - alert: WeaveAddressesRunOut
        expr: weave_ipam_used_addresses / weave_max_ips > 0.9
        for: 15m
        annotations:
          summary: "more than nine tenths of all addresses are in use"
          remedy: "remove networks and containers, or use a larger IPALLOC_RANGE"
      - alert: WeaveAddressesUnreachable
        expr: weave_ipam_unreachable_percentage > 10
        for: 1h
        annotations:
          summary: "{{ $value }} % of all addresses belong to peers that cannot be reached"
          remedy: "weave rmpeer takes over what belongs to peers that are gone for good"
      - alert: WeaveAllocationsWait
        expr: weave_ipam_pending_allocates + weave_ipam_pending_claims > 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }}: containers wait for addresses"
          remedy: "weave status ipam says for what"
      - alert: WeaveNamesNotServed
        expr: weave_dns_serving == 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }}: names of containers are not answered"
          remedy: "weave status dns says why"
      - alert: WeaveUpstreamDnsFails
        expr: rate(weave_dns_upstream_failures_total[5m]) > 1
        for: 10m
        annotations:
          summary: "{{ $labels.instance }}: the DNS server {{ $labels.server }} does not answer"
          remedy: "see /etc/resolv.conf of that host; containers ask there for names outside of the domain"
