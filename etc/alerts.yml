# Alert rules for RushKV. docs/operations/alerts.md has a runbook for each alert.
#
# Load them in prometheus.yml:
#   rule_files: [/usr/share/doc/rushkv/examples/alerts.yml]
#
# Give each cluster a scrape job of its own, with a name that starts with "rushkv" and an interval of at most 1 minute.
# Severity "critical" is for a pager, "warning" for a ticket queue.
groups:
  - name: rushkv-availability
    rules:
      - alert: RushKVNodeDown
        expr: up{job=~"rushkv.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "Prometheus can't scrape the node. Start it, or replace it if the machine is lost."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvnodedown

      # Service discovery drops the targets of deleted pods, so they are not even down. The last line matters if Prometheus
      # has never seen a node, or not for a day.
      - alert: RushKVClusterMissing
        expr: |
          (group by (job) (max_over_time(up{job=~"rushkv.*"}[1d])) unless on (job) up{job=~"rushkv.*"})
          or on () label_replace(absent(up{job=~"rushkv.*"}), "job", "rushkv", "", "")
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no targets for {{ $labels.job }}"
          description: "All nodes are gone, or service discovery does not find them. No other alert can fire for this cluster."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvclustermissing

      # If another process responds at the metrics address of a node that is down, every scrape succeeds, and
      # RushKVNodeDown does not fire.
      - alert: RushKVMemberMissing
        expr: |
          max by (job) (
            max by (job, cluster_id) (rushkv_node_info * on (job, instance) group_left () rushkv_cluster_members)
            - count by (job, cluster_id) (count by (job, cluster_id, number) (rushkv_node_info))
          ) > 0
          unless on (job) up{job=~"rushkv.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus receives no metrics from a member of {{ $labels.job }}"
          description: "Every scrape succeeds, so the member is not in prometheus.yml, or it is down and another process uses its address."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvmembermissing

      # A node that is cut off knows no leader at all. The partitions may be fine: see RushKVPeerDisconnected.
      - alert: RushKVPartitionWithoutLeader
        expr: rushkv_node_partitions_without_leader > 0 and on (job, instance) rushkv_cluster_has_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Partitions on {{ $labels.instance }} have no leader"
          description: "Partitions affected: {{ $value }}. Reads and writes of their keys fail. Start the other nodes that hold their replicas."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvpartitionwithoutleader

      - alert: RushKVGroup0WithoutLeader
        expr: max by (job) (rushkv_cluster_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The metadata group of {{ $labels.job }} has no leader"
          description: "A majority of its voters is down or disconnected. Start them: rushkvctl cluster info lists them."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvgroup0withoutleader

      # The window of the rate is shorter than "for", so that the errors during a single restart never trigger the
      # alert.
      - alert: RushKVHighErrorRate
        expr: |
          sum by (job, instance) (rate(rushkv_grpc_failures_total[3m]))
          / sum by (job, instance) (rate(rushkv_grpc_request_duration_seconds_count{kind=~"call|scan"}[3m]))
          > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests"
          description: "Invalid requests, failed preconditions and full quotas are not counted. The status codes show the cause."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvhigherrorrate

      - alert: RushKVFrequentRestarts
        expr: changes(process_start_time_seconds{job=~"rushkv.*"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times within an hour"
          description: "The process crashes or is killed. Its log has the reason: journalctl -u rushkv -p warning."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvfrequentrestarts

  # Each 5-minute window includes a moment between two restarts at which all replicas are healthy, so a rolling restart
  # does not trigger these alerts, however many nodes the cluster has. Alerts with "unless" stay quiet while a node is
  # down, which RushKVNodeDown reports.
  - name: rushkv-replication
    rules:
      - alert: RushKVPartitionsDegraded
        expr: sum by (job) (min_over_time(rushkv_node_partitions_degraded[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Partitions of {{ $labels.job }} are degraded"
          description: "Partitions affected: {{ $value }}. Each lacks an up-to-date replica, so another failure can make it unavailable."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvpartitionsdegraded

      - alert: RushKVPeerDisconnected
        expr: |
          count by (job, instance) (
            min by (job, instance, peer) (max_over_time(rushkv_transport_connected[5m])) == 0
          )
          unless on (job) up{job=~"rushkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't connect to {{ $value }} of its peers"
          description: "No scrape fails, so look for a deleted node, a firewall or a wrong advertise_addr."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvpeerdisconnected

      - alert: RushKVFollowersSilent
        expr: |
          sum by (job) (min_over_time(rushkv_raft_followers_silent[5m])) > 0
          unless on (job) up{job=~"rushkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas in {{ $labels.job }} do not respond to their leaders"
          description: "Replicas affected: {{ $value }}. No scrape fails, so look for a deleted node, a quarantined replica or a stalled disk."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvfollowerssilent

      - alert: RushKVReplicationLag
        expr: |
          max by (job) (min_over_time(rushkv_raft_replication_lag_entries[5m])) > 1000
          unless on (job) up{job=~"rushkv.*"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A replica in {{ $labels.job }} lags behind its leader"
          description: "It lacks {{ $value }} log entries or more. Its node is catching up, or is too slow for the write load."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvreplicationlag

      # A cluster that is restored from a backup starts with a low epoch, but none of its nodes is behind another.
      - alert: RushKVEpochBehind
        expr: |
          rushkv_cluster_epoch < on (job) group_left () max by (job) (rushkv_cluster_epoch offset 10m)
          and rushkv_cluster_epoch < on (job) group_left () max by (job) (rushkv_cluster_epoch)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has outdated cluster metadata"
          description: "Its epoch is {{ $value }}. Other nodes have had a newer one for over 10 minutes, so the node is disconnected or no longer a member."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvepochbehind

  - name: rushkv-resources
    rules:
      - alert: RushKVDiskLow
        expr: rushkv_node_disk_free_bytes < 2 * rushkv_node_disk_reserve_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is low"
          description: "{{ $value | humanize1024 }}B are free. The node refuses puts below storage.disk_reserve. Delete data or grow the disk."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvdisklow

      - alert: RushKVDiskFillingUp
        expr: |
          predict_linear(rushkv_node_disk_free_bytes[6h], 24 * 3600) < rushkv_node_disk_reserve_bytes
          and rushkv_node_disk_free_bytes < rushkv_node_disk_total_bytes / 2
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling up"
          description: "At the rate of the last 6 hours, the node will refuse puts within a day. Add space or nodes."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvdiskfillingup

      # The limit is the bound of a bucket. With 0.1, interpolation would let fsyncs of 52 ms fire the alert.
      - alert: RushKVSlowFsync
        expr: histogram_quantile(0.99, rate(rushkv_wal_fsync_duration_seconds_bucket[5m])) > 0.1024
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "The 99th percentile of fsync is {{ $value | humanizeDuration }}, and every write waits for an fsync."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvslowfsync

      - alert: RushKVNodeImpaired
        expr: avg_over_time(rushkv_node_impaired[5m]) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a slow disk or a bad link"
          description: "It works much worse than another node, so the others lead in its place."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvnodeimpaired

      - alert: RushKVJobStalled
        expr: rushkv_node_job_stalled == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The job {{ $labels.name }} of {{ $labels.instance }} does not run"
          description: "It hangs or has ended, so the node no longer does this work in the background."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvjobstalled

      # Client connections alone can't reach 90 %: the node refuses them earlier.
      - alert: RushKVFileDescriptorsLow
        expr: process_open_fds{job=~"rushkv.*"} / process_max_fds > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          description: "It uses {{ $value | humanizePercentage }} of its limit. The process exits if it can't open a file."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvfiledescriptorslow

  - name: rushkv-integrity
    rules:
      - alert: RushKVReplicasDiffer
        expr: increase(rushkv_node_divergences_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Replicas of a partition led by {{ $labels.instance }} differ"
          description: "A replica that differs from the majority is quarantined and replaced. Check the disk and the memory of its node."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvreplicasdiffer

      - alert: RushKVPartitionHalted
        expr: rushkv_node_partitions_halted > 0
        labels: {severity: critical}
        annotations:
          summary: "Partitions on {{ $labels.instance }} are halted"
          description: "Partitions affected: {{ $value }}. Their replicas differ, and no version has a majority. Only stale reads work until you choose a replica."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvpartitionhalted

      - alert: RushKVReplicaCorrupted
        expr: rushkv_node_replicas_corrupted > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} holds quarantined replicas that have not been replaced"
          description: "Replicas affected: {{ $value }}. Their partitions lack a healthy majority, or were repaired less than an hour ago."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvreplicacorrupted

      - alert: RushKVScrubOverdue
        expr: |
          time() - rushkv_node_scrub_last_pass_timestamp_seconds > 3 * 86400
          and time() - process_start_time_seconds > 3 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not scrubbed its data for 3 days"
          description: "A scrub should finish once a day. Without it, corrupted records are only found when they are read."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvscruboverdue

      # The metrics are those of the target that is furthest behind. The interval is that of rushkvctl backup run, or a day.
      # A backup that is dated in the future counts as overdue. This alert and the next two ignore nodes without a metadata
      # leader, because a removed or disconnected node exports the last values that it received.
      - alert: RushKVBackupOverdue
        expr: |
          (
            min by (job) (
              abs(time() - rushkv_cluster_backup_timestamp_seconds) - 1.05 * rushkv_cluster_backup_interval_seconds
              unless on (job, instance) rushkv_cluster_has_leader == 0
            ) > 120
            and max by (job) (rushkv_node_keys) > 0
            unless max by (job) (max_over_time(rushkv_node_standby_lag_seconds[5m])) > 0
          )
          or max by (job) (rushkv_cluster_backup_failing_targets unless on (job, instance) rushkv_cluster_has_leader == 0) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The cluster {{ $labels.job }} has no recent backup that can be restored"
          description: "Replicas do not protect against deleted keys, or against the loss of the whole cluster."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvbackupoverdue

      # The smallest lag counts, because a node that is catching up with the others says nothing about the follower.
      - alert: RushKVStandbyBehind
        expr: min by (job) (rushkv_node_standby_lag_seconds > 0) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The standby {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          description: "A promotion would take longer, or lose all writes since then."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvstandbybehind

      # Without a token, a secured node exports only the fullest quota and the earliest expiry, and no names.
      - alert: RushKVQuotaAlmostFull
        expr: |
          max by (job, prefix) (
            rushkv_quota_used_bytes / rushkv_quota_limit_bytes unless on (job, instance) rushkv_cluster_has_leader == 0
          ) > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.prefix `A prefix` }} in {{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota"
          description: "From the limit on, writes that add data below this prefix fail."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvquotaalmostfull

      - alert: RushKVTokenExpiring
        expr: |
          min by (job, user) (
            rushkv_user_token_expiry_timestamp_seconds unless on (job, instance) rushkv_cluster_has_leader == 0
          ) - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A token of {{ or $labels.user `a user` }} in {{ $labels.job }} expires in {{ $value | humanizeDuration }}"
          description: "Clients that still use it then lose their access."
          runbook_url: https://github.com/rushkv/rushkv/blob/main/docs/operations/alerts.md#rushkvtokenexpiring
