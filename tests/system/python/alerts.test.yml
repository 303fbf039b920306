# Unit tests of etc/alerts.yml, run by test_alerts.py. Each test contains the complete list of firing alerts, to ensure that
# one cause does not fire more alerts than necessary. "1x39" means 40 samples of 1, "_" a missing sample, and "stale"
# the end of a series.
rule_files: [../../../etc/alerts.yml]
evaluation_interval: 1m
tests:
  # kv1 restarts after 10 minutes, kv2 after 12 and kv3 after 14. Each is down for a minute.
  - name: a rolling restart of three nodes fires nothing
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x39 0x3 1x195'}
      - {series: 'up{job="rushkv", instance="kv2"}', values: '1x47 0x3 1x187'}
      - {series: 'up{job="rushkv", instance="kv3"}', values: '1x55 0x3 1x179'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv1"}', values: '100x39 stale _x3 700x195'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv2"}', values: '100x47 stale _x3 820x187'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv3"}', values: '100x55 stale _x3 940x179'}
      - {series: 'process_open_fds{job="rushkv", instance="kv1"}', values: '300x39 stale _x3 300x195'}
      - {series: 'process_max_fds{job="rushkv", instance="kv1"}', values: '65536x39 stale _x3 65536x195'}
      # For a moment after its start, a node does not know the cluster or any leaders.
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv1"}', values: '1x39 stale _x3 0 1x194'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv2"}', values: '1x47 stale _x3 0 1x186'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv3"}', values: '1x55 stale _x3 0 1x178'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv1", cluster_id="c1", number="1"}', values: '1x39 stale _x4 1x194'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv2", cluster_id="c1", number="2"}', values: '1x47 stale _x4 1x186'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv3", cluster_id="c1", number="3"}', values: '1x55 stale _x4 1x178'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv1"}', values: '3x39 stale _x3 0 3x194'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv2"}', values: '3x47 stale _x3 0 3x186'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv3"}', values: '3x55 stale _x3 0 3x178'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv1"}', values: '7x39 stale _x3 0 7x194'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv2"}', values: '7x47 stale _x3 0 7x186'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv3"}', values: '7x55 stale _x3 0 7x178'}
      - {series: 'rushkv_node_partitions_without_leader{job="rushkv", instance="kv1"}', values: '0x39 stale _x3 8 8 0x193'}
      - {series: 'rushkv_node_partitions_without_leader{job="rushkv", instance="kv2"}', values: '0x47 stale _x3 8 8 0x185'}
      - {series: 'rushkv_node_partitions_without_leader{job="rushkv", instance="kv3"}', values: '0x55 stale _x3 8 8 0x177'}
      # While a node is down, the other nodes lead its partitions, which lack a replica.
      - {series: 'rushkv_node_partitions_degraded{job="rushkv", instance="kv1"}', values: '0x39 stale _x3 0x3 4x3 0x3 4x3 0x179'}
      - {series: 'rushkv_node_partitions_degraded{job="rushkv", instance="kv2"}', values: '0x39 4x3 0x3 stale _x3 0x3 4x3 0x179'}
      - {series: 'rushkv_node_partitions_degraded{job="rushkv", instance="kv3"}', values: '0x39 4x3 0x3 4x3 0x3 stale _x3 0x179'}
      - {series: 'rushkv_raft_followers_silent{job="rushkv", instance="kv2"}', values: '0x39 5x3 0x3 stale _x3 0x3 4x3 0x179'}
      - {series: 'rushkv_raft_replication_lag_entries{job="rushkv", instance="kv2"}', values: '9x39 5000x3 9x3 stale _x3 9x3 5000x3 9x179'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv2", peer="1", class="append"}', values: '1x39 0x3 1x3 stale _x3 1x187'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv2", peer="3", class="append"}', values: '1x47 stale _x3 1x3 0x3 1x179'}
      # Requests fail while kv1 stops and starts: a burst of 300, a third of the requests in that minute.
      - {series: 'rushkv_grpc_request_duration_seconds_count{job="rushkv", instance="kv1", kind="call"}', values: '0+150x39 stale _x3 0+150x195'}
      - {series: 'rushkv_grpc_failures_total{job="rushkv", instance="kv1", code="UNAVAILABLE"}', values: '0x38 150 stale _x3 0 150x194'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="0.0512"}', values: '0+900x39 stale _x3 0+900x195'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="0.2048"}', values: '0+905x39 stale _x3 0+905x195'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="+Inf"}', values: '0+905x39 stale _x3 0+905x195'}
      - {series: 'rushkv_node_disk_free_bytes{job="rushkv", instance="kv1"}', values: '60e9-1e6x39 stale _x3 60e9-1e6x195'}
      - {series: 'rushkv_node_disk_total_bytes{job="rushkv", instance="kv1"}', values: '100e9x39 stale _x3 100e9x195'}
      - {series: 'rushkv_node_disk_reserve_bytes{job="rushkv", instance="kv1"}', values: '512e6x39 stale _x3 512e6x195'}
      - {series: 'rushkv_node_divergences_total{job="rushkv", instance="kv1"}', values: '0x39 stale _x3 0x195'}
      - {series: 'rushkv_node_partitions_halted{job="rushkv", instance="kv1"}', values: '0x39 stale _x3 0x195'}
      - {series: 'rushkv_node_replicas_corrupted{job="rushkv", instance="kv1"}', values: '0x39 stale _x3 0x195'}
      - {series: 'rushkv_node_scrub_last_pass_timestamp_seconds{job="rushkv", instance="kv1"}', values: '100x39 stale _x3 0x195'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []

  # kv1 observes the nodes restarting one after the other, each for 45 seconds, with pauses of 15 seconds.
  - name: a rolling restart of many nodes fires nothing
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x79'}
      - series: 'rushkv_node_partitions_degraded{job="rushkv", instance="kv1"}'
        values: '9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0'
      - series: 'rushkv_raft_followers_silent{job="rushkv", instance="kv1"}'
        values: '9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0 9x2 0'
      - series: 'rushkv_raft_replication_lag_entries{job="rushkv", instance="kv1"}'
        values: '4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7 4e3x2 7'
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[20m])
        eval_time: 20m
        exp_samples: []

  - name: a node that is down does not fire alerts for its consequences
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x120'}
      - {series: 'up{job="rushkv", instance="kv3"}', values: '0x120'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv1", cluster_id="c1", number="1"}', values: '1x120'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv1"}', values: '2x120'}
      - {series: 'rushkv_node_partitions_degraded{job="rushkv", instance="kv1"}', values: '4x120'}
      - {series: 'rushkv_raft_followers_silent{job="rushkv", instance="kv1"}', values: '5x120'}
      - {series: 'rushkv_raft_replication_lag_entries{job="rushkv", instance="kv1"}', values: '5000x120'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv1", peer="3", class="append"}', values: '0x120'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVNodeDown", alertstate="firing", severity="critical", job="rushkv", instance="kv3"}'
            value: 1
          - labels: 'ALERTS{alertname="RushKVPartitionsDegraded", alertstate="firing", severity="warning", job="rushkv"}'
            value: 1

  # kv3 goes down after 5 minutes, and a node of another cluster uses its address from then on.
  - name: a member that is missing although every scrape succeeds
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'up{job="rushkv", instance="kv2"}', values: '1x60'}
      - {series: 'up{job="rushkv", instance="kv3"}', values: '1x60'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv1", cluster_id="c1", number="1"}', values: '1x60'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv2", cluster_id="c1", number="2"}', values: '1x60'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv3", cluster_id="c1", number="3"}', values: '1x19 stale'}
      - {series: 'rushkv_node_info{job="rushkv", instance="kv3", cluster_id="c2", number="1"}', values: '_x20 1x40'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv1"}', values: '3x60'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv2"}', values: '3x60'}
      - {series: 'rushkv_cluster_members{job="rushkv", instance="kv3"}', values: '3x19 1x40'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVMemberMissing", alertstate="firing", severity="critical", job="rushkv"}'
            value: 1

  # kv2 is disconnected. It must not cause an alert, because its partitions have leaders on other nodes.
  - name: partitions without a leader
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_node_partitions_without_leader{job="rushkv", instance="kv1"}', values: '2x20'}
      - {series: 'rushkv_node_partitions_without_leader{job="rushkv", instance="kv2"}', values: '8x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv2"}', values: '0x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVPartitionWithoutLeader", alertstate="firing", severity="critical", job="rushkv", instance="kv1"}'
            value: 1

  - name: a metadata group without a leader
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_node_partitions_without_leader{job="rushkv", instance="kv1"}', values: '8x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv1"}', values: '0x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv2"}', values: '0x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv-staging", instance="kv9"}', values: '1x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVGroup0WithoutLeader", alertstate="firing", severity="critical", job="rushkv"}'
            value: 1

  # On kv1, one in ten requests of clients fails. On kv2, one in 25 does.
  - name: requests that fail
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'rushkv_grpc_request_duration_seconds_count{job="rushkv", instance="kv1", kind="call"}', values: '0+100x60'}
      - {series: 'rushkv_grpc_request_duration_seconds_count{job="rushkv", instance="kv1", kind="peer"}', values: '0+900x60'}
      - {series: 'rushkv_grpc_failures_total{job="rushkv", instance="kv1", code="UNKNOWN"}', values: '0+10x60'}
      - {series: 'rushkv_grpc_request_duration_seconds_count{job="rushkv", instance="kv2", kind="call"}', values: '0+100x60'}
      - {series: 'rushkv_grpc_failures_total{job="rushkv", instance="kv2", code="UNKNOWN"}', values: '0+4x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVHighErrorRate", alertstate="firing", severity="critical", job="rushkv", instance="kv1"}'
            value: 1

  # kv2 restarts once for an upgrade and once for a changed setting.
  - name: a node that keeps restarting
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv1"}', values: '1x9 600x9 1200x9 1800x30'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv2"}', values: '1x9 600x9 1200x40'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVFrequentRestarts", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  # kv1 can't connect to peer 2 any more, but peer 2 can connect to kv1. The connection to peer 3 was only interrupted.
  - name: a peer that can't be reached
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x100'}
      - {series: 'up{job="rushkv", instance="kv2"}', values: '1x100'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv1", peer="2", class="append"}', values: '1x19 0x80'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv1", peer="2", class="control"}', values: '1x19 0x80'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv1", peer="3", class="append"}', values: '1x19 0x3 1x76'}
      - {series: 'rushkv_transport_connected{job="rushkv", instance="kv2", peer="1", class="append"}', values: '1x100'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVPeerDisconnected", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  - name: a node that stays impaired, and one that was for a moment
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x120'}
      - {series: 'rushkv_node_impaired{job="rushkv", instance="kv1"}', values: '0x19 1x100'}
      - {series: 'rushkv_node_impaired{job="rushkv", instance="kv2"}', values: '0x19 1x20 0x79'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVNodeImpaired", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  - name: a job that stays stalled, and one that was for a moment
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'rushkv_node_job_stalled{job="rushkv", instance="kv1", name="healing"}', values: '0x19 1x40'}
      - {series: 'rushkv_node_job_stalled{job="rushkv", instance="kv1", name="moves"}', values: '0x19 1x10 0x29'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVJobStalled", alertstate="firing", severity="warning", job="rushkv", instance="kv1", name="healing"}'
            value: 1

  - name: replicas that do not answer
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'rushkv_raft_followers_silent{job="rushkv", instance="kv1"}', values: '0x19 1x40'}
      - {series: 'rushkv_raft_followers_silent{job="rushkv", instance="kv2"}', values: '0x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVFollowersSilent", alertstate="firing", severity="warning", job="rushkv"}'
            value: 1

  - name: a replica that stays behind
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'rushkv_raft_replication_lag_entries{job="rushkv", instance="kv1"}', values: '2000+50x60'}
      - {series: 'rushkv_raft_replication_lag_entries{job="rushkv-busy", instance="kv1"}', values: '900x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVReplicationLag", alertstate="firing", severity="warning", job="rushkv"}'
            value: 1

  # The epoch keeps increasing while replicas move. kv2 is slightly behind, kv3 receives no updates, and kv9 belongs to
  # another cluster.
  - name: a node with outdated metadata
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x120'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv1"}', values: '10+1x120'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv2"}', values: '9+1x120'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv3"}', values: '10x120'}
      - {series: 'rushkv_cluster_epoch{job="rushkv-staging", instance="kv9"}', values: '3x120'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVEpochBehind", alertstate="firing", severity="warning", job="rushkv", instance="kv3"}'
            value: 1

  - name: a disk that is low
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_node_disk_free_bytes{job="rushkv", instance="kv1"}', values: '900e6x20'}
      - {series: 'rushkv_node_disk_free_bytes{job="rushkv", instance="kv2"}', values: '1100e6x20'}
      - {series: 'rushkv_node_disk_reserve_bytes{job="rushkv", instance="kv1"}', values: '512e6x20'}
      - {series: 'rushkv_node_disk_reserve_bytes{job="rushkv", instance="kv2"}', values: '512e6x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVDiskLow", alertstate="firing", severity="critical", job="rushkv", instance="kv1"}'
            value: 1

  # On disks of 100 GB, free space shrinks by 2 GB an hour on kv1 and by 0.5 GB an hour on kv2. kv3 has just joined: its
  # disk fills quickly, but is nearly empty.
  - name: a disk that is filling up
    interval: 5m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x96'}
      - {series: 'rushkv_node_disk_free_bytes{job="rushkv", instance="kv1"}', values: '45e9-166e6x96'}
      - {series: 'rushkv_node_disk_free_bytes{job="rushkv", instance="kv2"}', values: '45e9-41e6x96'}
      - {series: 'rushkv_node_disk_free_bytes{job="rushkv", instance="kv3"}', values: '90e9-333e6x96'}
      - {series: 'rushkv_node_disk_total_bytes{job="rushkv", instance="kv1"}', values: '100e9x96'}
      - {series: 'rushkv_node_disk_total_bytes{job="rushkv", instance="kv2"}', values: '100e9x96'}
      - {series: 'rushkv_node_disk_total_bytes{job="rushkv", instance="kv3"}', values: '100e9x96'}
      - {series: 'rushkv_node_disk_reserve_bytes{job="rushkv", instance="kv1"}', values: '512e6x96'}
      - {series: 'rushkv_node_disk_reserve_bytes{job="rushkv", instance="kv2"}', values: '512e6x96'}
      - {series: 'rushkv_node_disk_reserve_bytes{job="rushkv", instance="kv3"}', values: '512e6x96'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 8h
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVDiskFillingUp", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  # Of 100 fsyncs, 2 take over 103 ms on kv1. On kv2, all take 60 ms.
  - name: a slow disk
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="0.0512"}', values: '0+90x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="0.1024"}', values: '0+98x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="0.2048"}', values: '0+100x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv1", le="+Inf"}', values: '0+100x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv2", le="0.0512"}', values: '0x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv2", le="0.1024"}', values: '0+100x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv2", le="0.2048"}', values: '0+100x100'}
      - {series: 'rushkv_wal_fsync_duration_seconds_bucket{job="rushkv", instance="kv2", le="+Inf"}', values: '0+100x100'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVSlowFsync", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  # kv2 has 10,000 connections, which is the maximum, and the lowest descriptor limit that permits so many.
  - name: few file descriptors left
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x40'}
      - {series: 'process_open_fds{job="rushkv", instance="kv1"}', values: '950x40'}
      - {series: 'process_max_fds{job="rushkv", instance="kv1"}', values: '1024x40'}
      - {series: 'process_open_fds{job="rushkv", instance="kv2"}', values: '10500x40'}
      - {series: 'process_max_fds{job="rushkv", instance="kv2"}', values: '12048x40'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVFileDescriptorsLow", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  - name: replicas that differ
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x51'}
      - {series: 'rushkv_node_divergences_total{job="rushkv", instance="kv1"}', values: '0x10 1x40'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVReplicasDiffer", alertstate="firing", severity="critical", job="rushkv", instance="kv1"}'
            value: 1

  - name: a halted partition
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x10'}
      - {series: 'rushkv_node_partitions_halted{job="rushkv", instance="kv1"}', values: '1x10'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVPartitionHalted", alertstate="firing", severity="critical", job="rushkv", instance="kv1"}'
            value: 1

  # The replica on kv2 is replaced within a few minutes.
  - name: a quarantined replica that is not replaced
    interval: 15s
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'rushkv_node_replicas_corrupted{job="rushkv", instance="kv1"}', values: '1x60'}
      - {series: 'rushkv_node_replicas_corrupted{job="rushkv", instance="kv2"}', values: '1x12 0x47'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVReplicaCorrupted", alertstate="firing", severity="critical", job="rushkv", instance="kv1"}'
            value: 1

  # Both nodes started 3 days ago. kv2 finished a scrub after 2 days.
  - name: a scrub that is overdue
    interval: 1h
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x100'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv1"}', values: '0x100'}
      - {series: 'process_start_time_seconds{job="rushkv", instance="kv2"}', values: '0x100'}
      - {series: 'rushkv_node_scrub_last_pass_timestamp_seconds{job="rushkv", instance="kv1"}', values: '0x100'}
      - {series: 'rushkv_node_scrub_last_pass_timestamp_seconds{job="rushkv", instance="kv2"}', values: '0x47 172800x52'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 73h
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVScrubOverdue", alertstate="firing", severity="warning", job="rushkv", instance="kv1"}'
            value: 1

  # "rushkv" has no backup, "daily" and "running" have recent ones, and "empty" has no keys. The runner of "stopped" ended
  # 7 minutes ago, "failing" has a second target with a problem, and "ahead" had a wrong clock.
  - name: backups that are overdue
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x1601'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="rushkv", instance="kv1"}', values: '0x1600'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="rushkv", instance="kv1"}', values: '86400x1600'}
      - {series: 'rushkv_node_keys{job="rushkv", instance="kv1"}', values: '1x1600'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="daily", instance="kv1"}', values: '0x1439 86400x160'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="daily", instance="kv1"}', values: '86400x1600'}
      - {series: 'rushkv_node_keys{job="daily", instance="kv1"}', values: '1x1600'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="running", instance="kv1"}', values: '0+60x1600'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="running", instance="kv1"}', values: '10x1600'}
      - {series: 'rushkv_node_keys{job="running", instance="kv1"}', values: '1x1600'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="empty", instance="kv1"}', values: '0x1600'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="empty", instance="kv1"}', values: '86400x1600'}
      - {series: 'rushkv_node_keys{job="empty", instance="kv1"}', values: '0x1600'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="stopped", instance="kv1"}', values: '0+60x1590 95400x10'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="stopped", instance="kv1"}', values: '10x1600'}
      - {series: 'rushkv_node_keys{job="stopped", instance="kv1"}', values: '1x1600'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="failing", instance="kv1"}', values: '0+60x1600'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="failing", instance="kv1"}', values: '10x1600'}
      - {series: 'rushkv_node_keys{job="failing", instance="kv1"}', values: '1x1600'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="ahead", instance="kv1"}', values: '31536000x1600'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="ahead", instance="kv1"}', values: '86400x1600'}
      - {series: 'rushkv_node_keys{job="ahead", instance="kv1"}', values: '1x1600'}
      - {series: 'rushkv_cluster_backup_failing_targets{job="failing", instance="kv1"}', values: '0x1590 1x10'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1597m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVBackupOverdue", alertstate="firing", severity="warning", job="rushkv"}'
            value: 1
          - labels: 'ALERTS{alertname="RushKVBackupOverdue", alertstate="firing", severity="warning", job="stopped"}'
            value: 1
          - labels: 'ALERTS{alertname="RushKVBackupOverdue", alertstate="firing", severity="warning", job="failing"}'
            value: 1
          - labels: 'ALERTS{alertname="RushKVBackupOverdue", alertstate="firing", severity="warning", job="ahead"}'
            value: 1

  - name: one standby follows and needs no backup of its own, and one has stopped
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x30'}
      - {series: 'rushkv_node_standby_lag_seconds{job="rushkv", instance="kv1"}', values: '8x30'}
      - {series: 'rushkv_node_standby_lag_seconds{job="rushkv", instance="kv2"}', values: '900x30'}
      - {series: 'rushkv_cluster_backup_timestamp_seconds{job="rushkv", instance="kv1"}', values: '0x30'}
      - {series: 'rushkv_cluster_backup_interval_seconds{job="rushkv", instance="kv1"}', values: '10x30'}
      - {series: 'rushkv_node_keys{job="rushkv", instance="kv1"}', values: '1x30'}
      - {series: 'rushkv_node_standby_lag_seconds{job="stopped", instance="kv1"}', values: '0+60x30'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVStandbyBehind", alertstate="firing", severity="warning", job="stopped"}'
            value: 1

  - name: one quota is almost full, and one token expires soon
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_quota_used_bytes{job="rushkv", instance="kv1", prefix="a/*"}', values: '95x20'}
      - {series: 'rushkv_quota_limit_bytes{job="rushkv", instance="kv1", prefix="a/*"}', values: '100x20'}
      - {series: 'rushkv_quota_used_bytes{job="rushkv", instance="kv1", prefix="b/*"}', values: '85x20'}
      - {series: 'rushkv_quota_limit_bytes{job="rushkv", instance="kv1", prefix="b/*"}', values: '100x20'}
      - {series: 'rushkv_user_token_expiry_timestamp_seconds{job="rushkv", instance="kv1", user="a"}', values: '500000x20'}
      - {series: 'rushkv_user_token_expiry_timestamp_seconds{job="rushkv", instance="kv1", user="b"}', values: '700000x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVQuotaAlmostFull", alertstate="firing", severity="warning", job="rushkv", prefix="a/*"}'
            value: 1
          - labels: 'ALERTS{alertname="RushKVTokenExpiring", alertstate="firing", severity="warning", job="rushkv", user="a"}'
            value: 1

  - name: a quota and a token without names
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_quota_used_bytes{job="rushkv", instance="kv1"}', values: '95x20'}
      - {series: 'rushkv_quota_limit_bytes{job="rushkv", instance="kv1"}', values: '100x20'}
      - {series: 'rushkv_user_token_expiry_timestamp_seconds{job="rushkv", instance="kv1"}', values: '500000x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVQuotaAlmostFull", alertstate="firing", severity="warning", job="rushkv"}'
            value: 1
          - labels: 'ALERTS{alertname="RushKVTokenExpiring", alertstate="firing", severity="warning", job="rushkv"}'
            value: 1

  - name: the targets of one of two clusters vanish
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv-a", instance="kv1"}', values: '1x60'}
      - {series: 'up{job="rushkv-a", instance="kv2"}', values: '1x10 stale'}
      - {series: 'up{job="rushkv-b", instance="kv1"}', values: '1x10 stale'}
      - {series: 'up{job="other", instance="kv1"}', values: '1x10 stale'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVClusterMissing", alertstate="firing", severity="critical", job="rushkv-b"}'
            value: 1

  - name: no job has ever had a target
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="kv1"}', values: '1x10'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="RushKVClusterMissing", alertstate="firing", severity="critical", job="rushkv"}'
            value: 1

  - name: a cluster that is restored from a backup fires nothing
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x40'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv1"}', values: '90x14 5x25'}
      - {series: 'rushkv_cluster_epoch{job="rushkv", instance="kv2"}', values: '90x14 5x25'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[40m])
        eval_time: 40m
        exp_samples: []

  # kv4 was removed and still runs. Since then, the quota was raised, the token replaced, and the backup target repaired.
  - name: the outdated values of a removed node fire nothing
    interval: 1m
    input_series:
      - {series: 'up{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv1"}', values: '1x20'}
      - {series: 'rushkv_cluster_backup_failing_targets{job="rushkv", instance="kv1"}', values: '0x20'}
      - {series: 'rushkv_quota_used_bytes{job="rushkv", instance="kv1", prefix="a/*"}', values: '95x20'}
      - {series: 'rushkv_quota_limit_bytes{job="rushkv", instance="kv1", prefix="a/*"}', values: '200x20'}
      - {series: 'rushkv_user_token_expiry_timestamp_seconds{job="rushkv", instance="kv1", user="a"}', values: '9e6x20'}
      - {series: 'up{job="rushkv", instance="kv4"}', values: '1x20'}
      - {series: 'rushkv_cluster_has_leader{job="rushkv", instance="kv4"}', values: '0x20'}
      - {series: 'rushkv_cluster_backup_failing_targets{job="rushkv", instance="kv4"}', values: '1x20'}
      - {series: 'rushkv_quota_used_bytes{job="rushkv", instance="kv4", prefix="a/*"}', values: '95x20'}
      - {series: 'rushkv_quota_limit_bytes{job="rushkv", instance="kv4", prefix="a/*"}', values: '100x20'}
      - {series: 'rushkv_user_token_expiry_timestamp_seconds{job="rushkv", instance="kv4", user="a"}', values: '500000x20'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[20m])
        eval_time: 20m
        exp_samples: []
