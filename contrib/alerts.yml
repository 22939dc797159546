# Alert rules for Prometheus: `rule_files: [alerts.yml]`. What the metrics mean: docs/reference/monitoring.md.
# They take the job's name for `weave`; adapt the first rule if yours is another.
groups:
  - name: weave
    rules:
      - alert: WeaveDown
        expr: up{job="weave"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "weave on {{ $labels.instance }} does not answer"
          description: "Traffic goes on in the kernel, but nobody follows changes. Run 'weave doctor' there."

      - alert: WeaveRestarts
        expr: changes(process_start_time_seconds{job="weave"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "weave on {{ $labels.instance }} was started {{ $value }} times within an hour"

      - alert: WeaveNoPeers
        expr: >
          sum by (instance) (weave_connections{state="established"}) == 0
          and sum by (instance) (weave_connections{state!="established"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is connected with no peer"
          description: "'weave status connections' tells why the attempts fail."

      - alert: WeaveConnectionsFail
        expr: sum by (instance) (weave_connections{state=~"failed|retrying"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not reached {{ $value }} peers for 15 minutes"

      - alert: WeaveConnectionsFlap
        expr: rate(weave_connection_terminations_total[15m]) * 60 > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "connections of {{ $labels.instance }} break more than once a minute"

      - alert: WeaveNotOnFastPath
        expr: sum by (instance, peer, nickname, reason) (weave_connection_fallback) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches {{ $labels.nickname }} through userspace only"
          description: "{{ $labels.reason }}"

      - alert: WeaveDropsFrames
        expr: >
          rate(weave_fastdp_packets_total{verdict=~"drop_.*", verdict!="drop_spanning_tree"}[5m]) > 10
          or rate(weave_sleeve_packets_total{verdict=~"drop_.*", verdict!="drop_spanning_tree"}[5m]) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops {{ $value | humanize }} frames a second: {{ $labels.verdict }}"

      - alert: WeaveMapFull
        expr: weave_bpf_map_entries{map!="OWNERS"} / weave_bpf_map_max_entries > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "map {{ $labels.map }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full"

      - alert: WeavePeerSlow
        expr: weave_peer_round_trip_seconds > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.nickname }} is {{ $value | humanizeDuration }} away from {{ $labels.instance }}"

      - alert: WeaveOwnersUnreachable
        expr: weave_ipam_unreachable_percentage > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} % of the addresses belong to peers that are unreachable"
          description: "If they will not come back: 'weave rmpeer', on one peer only."

      - alert: WeaveDiskRefuses
        expr: weave_disk_refuses > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can save nothing: no container gets an address there"
          description: "'weave status' and 'weave doctor' tell why."

      - alert: WeaveAddressesRunOut
        expr: max by (job) (weave_max_ips) * 0.9 < sum by (job) (weave_ips{state="local-used"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "more than 90 % of all addresses are in use"

      - alert: WeaveAllocationsWait
        expr: weave_ipam_pending_allocates + weave_ipam_pending_claims > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} containers on {{ $labels.instance }} wait for an address"
          description: "'weave status ipam' and 'weave doctor' tell why."

      - alert: WeaveDnsUpstreamFails
        expr: >
          sum by (instance) (rate(weave_dns_queries_total{outcome="failed"}[5m]))
          > 0.2 * sum by (instance) (rate(weave_dns_queries_total{outcome=~"forwarded|failed"}[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "no upstream server answers many DNS queries of {{ $labels.instance }}"

      - alert: WeaveGossipSkipped
        expr: rate(weave_gossip_skipped_total[15m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets gossip that makes no sense on channel {{ $labels.channel }}"

      - alert: WeaveFewDescriptorsLeft
        expr: process_open_fds{job="weave"} / process_max_fds{job="weave"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "weave on {{ $labels.instance }} has nearly used up its file descriptors"
