# Cases for `promtool test rules`. Each alert must fire for the host or cluster `bad`, and not for `good`.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="bad", job="weave"}', values: 0x90}
      - {series: 'up{instance="good", job="weave"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveDown
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, job: weave, severity: critical}
            exp_annotations:
              summary: "weave on bad does not answer"
              description: "The fast path keeps forwarding, but sleeve does not. Run 'weave doctor' there."

  - interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{instance="bad", job="weave"}', values: 1x60 2 3 4x30}
      - {series: 'process_start_time_seconds{instance="good", job="weave"}', values: 1x60 2x30}
    alert_rule_test:
      - alertname: WeaveRestarts
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, job: weave, severity: warning}
            exp_annotations:
              summary: "weave on bad was started 3 times within an hour"

  - interval: 1m
    input_series:
      - {series: 'weave_connections{instance="bad", state="failed"}', values: 1x90}
      - {series: 'weave_connections{instance="good", state="failed"}', values: 1x90}
      - {series: 'weave_connections{instance="good", state="established"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveNoPeers
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "bad has no connection to any peer"
              description: "'weave status connections' tells why the attempts fail."

  - interval: 1m
    input_series:
      - {series: 'weave_connections{instance="bad", state="retrying"}', values: 2x90}
      - {series: 'weave_connections{instance="good", state="retrying"}', values: 0x80 2x10}
    alert_rule_test:
      - alertname: WeaveConnectionsFail
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations:
              summary: "bad has not reached 2 peers for 15 minutes"

  - interval: 1m
    input_series:
      - {series: 'weave_connection_terminations_total{instance="bad"}', values: 0+2x90}
      - {series: 'weave_connection_terminations_total{instance="good"}', values: 50x90}
    alert_rule_test:
      - alertname: WeaveConnectionsFlap
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations:
              summary: "connections of bad break more than once a minute"

  - interval: 1m
    input_series:
      - {series: 'weave_connection_fallback{instance="bad", nickname="db", reason="no heartbeat"}', values: 1x90}
      - {series: 'weave_connection_fallback{instance="good", nickname="db", reason="fastdp cannot encrypt: --no-esp"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveNotOnFastPath
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, nickname: db, reason: no heartbeat, severity: warning}
            exp_annotations:
              summary: "bad reaches db through userspace only"
              description: "no heartbeat"

  - interval: 1m
    input_series:
      - {series: 'weave_fastdp_packets_total{instance="bad", verdict="drop_no_peer"}', values: 0+1200x90}
      - {series: 'weave_fastdp_packets_total{instance="good", verdict="drop_no_peer"}', values: 0+60x90}
      - {series: 'weave_sleeve_packets_total{instance="good", verdict="drop_spanning_tree"}', values: 0+1200x90}
    alert_rule_test:
      - alertname: WeaveDropsFrames
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, verdict: drop_no_peer, severity: warning}
            exp_annotations:
              summary: "bad drops 20 frames a second: drop_no_peer"

  - interval: 1m
    input_series:
      - {series: 'weave_bpf_map_entries{instance="bad", map="MACS"}', values: 95x90}
      - {series: 'weave_bpf_map_entries{instance="good", map="MACS"}', values: 80x90}
      - {series: 'weave_bpf_map_max_entries{instance="bad", map="MACS"}', values: 100x90}
      - {series: 'weave_bpf_map_max_entries{instance="good", map="MACS"}', values: 100x90}
    alert_rule_test:
      - alertname: WeaveMapFull
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, map: MACS, severity: warning}
            exp_annotations:
              summary: "map MACS on bad is 95% full"

  - interval: 1m
    input_series:
      - {series: 'weave_peer_round_trip_seconds{instance="bad", nickname="db"}', values: 0.6x90}
      - {series: 'weave_peer_round_trip_seconds{instance="good", nickname="db"}', values: 0.2x90}
    alert_rule_test:
      - alertname: WeavePeerSlow
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, nickname: db, severity: warning}
            exp_annotations:
              summary: "db is 600ms away from bad"

  - interval: 1m
    input_series:
      - {series: 'weave_ipam_unreachable_percentage{instance="bad"}', values: 25x90}
      - {series: 'weave_ipam_unreachable_percentage{instance="good"}', values: 0x90}
    alert_rule_test:
      - alertname: WeaveOwnersUnreachable
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations:
              summary: "25 % of the addresses belong to peers that are unreachable"
              description: "If they will not come back: 'weave rmpeer', on one peer only."

  - interval: 1m
    input_series:
      - {series: 'weave_disk_refuses{instance="bad"}', values: 1x90}
      - {series: 'weave_disk_refuses{instance="good"}', values: 0x90}
    alert_rule_test:
      - alertname: WeaveDiskRefuses
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "bad cannot write to its disk, so new containers get no address"
              description: "'weave status' and 'weave doctor' tell why."

  - interval: 1m
    input_series:
      - {series: 'weave_max_ips{job="bad"}', values: 100x90}
      - {series: 'weave_max_ips{job="good"}', values: 100x90}
      - {series: 'weave_ips{job="bad", state="local-used"}', values: 95x90}
      - {series: 'weave_ips{job="good", state="local-used"}', values: 80x90}
    alert_rule_test:
      - alertname: WeaveAddressesRunOut
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations:
              summary: "more than 90 % of all addresses are in use"

  - interval: 1m
    input_series:
      - {series: 'weave_ipam_pending_allocates{instance="bad"}', values: 2x90}
      - {series: 'weave_ipam_pending_allocates{instance="good"}', values: 0x90}
      - {series: 'weave_ipam_pending_claims{instance="bad"}', values: 0x90}
      - {series: 'weave_ipam_pending_claims{instance="good"}', values: 0x90}
    alert_rule_test:
      - alertname: WeaveAllocationsWait
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "2 containers on bad wait for an address"
              description: "'weave status ipam' and 'weave doctor' tell why."

  - interval: 1m
    input_series:
      - {series: 'weave_dns_queries_total{instance="bad", outcome="failed"}', values: 0+50x90}
      - {series: 'weave_dns_queries_total{instance="good", outcome="failed"}', values: 0+5x90}
      - {series: 'weave_dns_queries_total{instance="bad", outcome="forwarded"}', values: 0+50x90}
      - {series: 'weave_dns_queries_total{instance="good", outcome="forwarded"}', values: 0+50x90}
    alert_rule_test:
      - alertname: WeaveDnsUpstreamFails
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations:
              summary: "more than 20 % of the DNS queries that bad forwards fail"

  - interval: 1m
    input_series:
      - {series: 'weave_gossip_skipped_total{instance="bad", channel="topology"}', values: 0+1x90}
      - {series: 'weave_gossip_skipped_total{instance="good", channel="topology"}', values: 5x90}
    alert_rule_test:
      - alertname: WeaveGossipSkipped
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, channel: topology, severity: warning}
            exp_annotations:
              summary: "bad receives invalid gossip on channel topology"

  - interval: 1m
    input_series:
      - {series: 'process_open_fds{instance="bad", job="weave"}', values: 1000x90}
      - {series: 'process_open_fds{instance="good", job="weave"}', values: 300x90}
      - {series: 'process_max_fds{instance="bad", job="weave"}', values: 1024x90}
      - {series: 'process_max_fds{instance="good", job="weave"}', values: 1024x90}
    alert_rule_test:
      - alertname: WeaveFewDescriptorsLeft
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, job: weave, severity: warning}
            exp_annotations:
              summary: "weave on bad has nearly used up its file descriptors"

  - interval: 1m
    input_series:
      - {series: 'weave_working_paths{instance="bad", nickname="db"}', values: 0x90}
      - {series: 'weave_working_paths{instance="good", nickname="db"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveNoPath
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, nickname: db, severity: critical}
            exp_annotations:
              summary: "bad has no working path to db"
              description: "Run 'weave status paths' there."

  - interval: 1m
    input_series:
      - {series: 'weave_path_loss_ratio{instance="bad", nickname="db", transport="esp"}', values: 0.25x90}
      - {series: 'weave_path_loss_ratio{instance="good", nickname="db", transport="esp"}', values: 0.05x90}
    alert_rule_test:
      - alertname: WeavePathLosesPackets
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, nickname: db, severity: warning}
            exp_annotations:
              summary: "the path from bad to db loses 25% of its probes"
              description: "Run 'weave status paths' there."

  - interval: 1m
    input_series:
      - {series: 'weave_path_loss_ratio{instance="bad", nickname="db", transport="relay"}', values: 0x90}
      - {series: 'weave_path_loss_ratio{instance="good", nickname="db", transport="sleeve"}', values: 0x90}
    alert_rule_test:
      - alertname: WeavePathIndirect
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, nickname: db, transport: relay, severity: info}
            exp_annotations:
              summary: "bad reaches db by relay"
              description: "A direct UDP path would be faster. 'weave doctor' says what prevents it."

  - interval: 1m
    input_series:
      - {series: 'weave_networks{job="bad", state="blocked"}', values: 2x90}
      - {series: 'weave_networks{job="good", state="blocked"}', values: 0x90}
      - {series: 'weave_networks{job="bad", state="active"}', values: 3x90}
      - {series: 'weave_networks{job="good", state="active"}', values: 3x90}
    alert_rule_test:
      - alertname: WeaveNetworkConflict
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: bad, state: blocked, severity: critical}
            exp_annotations:
              summary: "2 named networks are blocked"
              description: "'weave doctor' names the containers that have to reconnect."

  - interval: 1m
    input_series:
      - {series: 'weave_network_pool_used_ratio{job="bad"}', values: 0.9x90}
      - {series: 'weave_network_pool_used_ratio{job="good"}', values: 0.5x90}
    alert_rule_test:
      - alertname: WeaveNetworkPoolFull
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations:
              summary: "the pool of named networks is 90% full"
              description: "Remove unused networks: see 'weave network ls'."

  - interval: 1m
    input_series:
      - {series: 'weave_ipam_duplicate_addresses{instance="bad"}', values: 2x90}
      - {series: 'weave_ipam_duplicate_addresses{instance="good"}', values: 0x90}
    alert_rule_test:
      - alertname: WeaveDuplicateAddresses
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "2 addresses on bad are also in use on another host"
              description: "Run 'weave doctor' there."

  - interval: 1m
    input_series:
      - {series: 'weave_policy_failing{instance="bad"}', values: 1x90}
      - {series: 'weave_policy_failing{instance="good"}', values: 0x90}
    alert_rule_test:
      - alertname: WeavePolicyNotEnforced
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "the kernel of bad does not have the current policies"
              description: "Run 'weave doctor' there."

  - interval: 1m
    input_series:
      - {series: 'weave_host_unreachable{job="bad", nickname="db", instance="a"}', values: 1x90}
      - {series: 'weave_host_unreachable{job="good", nickname="db", instance="a"}', values: _x85 1x5}
      - {series: 'weave_host_unreachable{job="bad", nickname="db", instance="b"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveHostUnreachable
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: bad, nickname: db, severity: warning}
            exp_annotations:
              summary: "2 hosts cannot reach db"
              description: "If it will not return, run 'weave revoke' on an admin."

  - interval: 1m
    input_series:
      - {series: 'weave_hosts{instance="bad", role="admin", reachable="no"}', values: 1x90}
      - {series: 'weave_hosts{instance="good", role="admin", reachable="no"}', values: 1x90}
      - {series: 'weave_hosts{instance="good", role="admin", reachable="yes"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveNoAdmin
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "bad cannot reach an admin"
              description: "Invitations, policy changes and leases need one. If all are lost, run 'weave recover'."

  - interval: 1m
    input_series:
      - {series: 'weave_host_excluded{instance="bad"}', values: 1x90}
      - {series: 'weave_host_excluded{instance="good"}', values: 0x90}
    alert_rule_test:
      - alertname: WeaveHostExcluded
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "the cluster does not accept bad"
              description: "'weave doctor' there says why."

  - interval: 1m
    input_series:
      - {series: 'weave_lease_remaining_seconds{instance="bad"}', values: 0x90}
      - {series: 'weave_lease_remaining_seconds{instance="good"}', values: 20x90}
    alert_rule_test:
      - alertname: WeaveLeaseExpired
        eval_time: 90m
        exp_alerts:
          - exp_labels: {instance: bad, severity: critical}
            exp_annotations:
              summary: "the ephemeral host bad has no lease, so its containers are disconnected"
              description: "It must reach the admin that invited it."

  - interval: 1m
    input_series:
      - {series: 'weave_cluster_locked{job="bad"}', values: 0x90}
      - {series: 'weave_cluster_locked{job="good"}', values: 1x90}
    alert_rule_test:
      - alertname: WeaveClusterNotLocked
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations:
              summary: "the cluster has host keys, but still accepts its password"
              description: "Run 'weave lock' on an admin."
