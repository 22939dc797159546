# Alert rules for Prometheus: `rule_files: [alerts.yml]`. What the metrics mean: docs/reference/monitoring.md.
# The job must be called `weave`. After a change, run `promtool test rules alerts.test.yml`.
groups:
  - name: weave
    rules:
      - alert: WeaveDown
        expr: up{job="weave"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "weave on {{ $labels.instance }} does not answer"
          description: "The fast path keeps forwarding, but sleeve does not. Run 'weave doctor' there."

      - alert: WeaveRestarts
        expr: changes(process_start_time_seconds{job="weave"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "weave on {{ $labels.instance }} was started {{ $value }} times within an hour"

      - alert: WeaveNoPeers
        expr: >
          sum by (instance) (weave_connections) > 0
          unless sum by (instance) (weave_connections{state="established"}) > 0
          unless sum by (instance) (weave_working_paths) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no connection to any peer"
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
        # Sleeve is normal if you have chosen it, if a kernel lacks ESP, or if it is the better path.
        expr: >
          sum by (instance, peer, nickname, reason) (weave_connection_fallback{
            reason!~"--no-fastdp|fastdp cannot encrypt.*|the peer does not offer.*|Open vSwitch cannot.*|the fast path.*"
          }) > 0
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
          summary: "{{ $labels.instance }} cannot write to its disk, so new containers get no address"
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
          summary: "more than 20 % of the DNS queries that {{ $labels.instance }} forwards fail"

      - alert: WeaveGossipSkipped
        expr: rate(weave_gossip_skipped_total[15m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives invalid gossip on channel {{ $labels.channel }}"

      - alert: WeaveFewDescriptorsLeft
        expr: process_open_fds{job="weave"} / process_max_fds{job="weave"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "weave on {{ $labels.instance }} has nearly used up its file descriptors"

  - name: weave-paths
    rules:
      - alert: WeaveNoPath
        expr: weave_working_paths == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no working path to {{ $labels.nickname }}"
          description: "Run 'weave status paths' there."

      - alert: WeavePathLosesPackets
        expr: max without (transport) (weave_path_loss_ratio) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the path from {{ $labels.instance }} to {{ $labels.nickname }} loses {{ $value | humanizePercentage }} of its probes"
          description: "Run 'weave status paths' there."

      - alert: WeavePathIndirect
        expr: weave_path_loss_ratio{transport=~"relay|sleeve-in-tcp"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} reaches {{ $labels.nickname }} by {{ $labels.transport }}"
          description: "A direct UDP path would be faster. 'weave doctor' says what prevents it."

  - name: weave-networks
    rules:
      - alert: WeaveNetworkConflict
        expr: max by (job, state) (weave_networks{state!="active"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} named networks are {{ $labels.state }}"
          description: "'weave doctor' names the containers that have to reconnect."

      - alert: WeaveNetworkPoolFull
        expr: max by (job) (weave_network_pool_used_ratio) >= 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the pool of named networks is {{ $value | humanizePercentage }} full"
          description: "Remove unused networks: see 'weave network ls'."

      - alert: WeaveDuplicateAddresses
        expr: weave_ipam_duplicate_addresses > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} addresses on {{ $labels.instance }} are also in use on another host"
          description: "Run 'weave doctor' there."

      - alert: WeavePolicyNotEnforced
        expr: weave_policy_failing > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "the kernel of {{ $labels.instance }} does not have the current policies"
          description: "Run 'weave doctor' there."

  - name: weave-membership
    rules:
      - alert: WeaveHostUnreachable
        expr: count by (job, peer, nickname) (weave_host_unreachable)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} hosts cannot reach {{ $labels.nickname }}"
          description: "If it will not return, run 'weave revoke' on an admin."

      - alert: WeaveNoAdmin
        expr: sum by (instance) (weave_hosts) unless sum by (instance) (weave_hosts{role="admin", reachable="yes"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach an admin"
          description: "Invitations, policy changes and leases need one. If all are lost, run 'weave recover'."

      - alert: WeaveHostExcluded
        expr: weave_host_excluded > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "the cluster does not accept {{ $labels.instance }}"
          description: "'weave doctor' there says why."

      - alert: WeaveLeaseExpired
        expr: weave_lease_remaining_seconds == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the ephemeral host {{ $labels.instance }} has no lease, so its containers are disconnected"
          description: "It must reach the admin that invited it."

      - alert: WeaveClusterNotLocked
        expr: min by (job) (weave_cluster_locked) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the cluster has host keys, but still accepts its password"
          description: "Run 'weave lock' on an admin."
