# Alert rules for Prometheus. They expect one scrape job for each cluster, with `palyra` in its name.
# See docs/guides/monitoring.md.
groups:
  - name: palyra
    rules:
      - alert: PalyraReplicaDown
        expr: up{job=~".*palyra.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is down or cannot be scraped.
          runbook: docs/alerts/PalyraReplicaDown.md
      - alert: PalyraNoLeader
        expr: palyra_has_leader == 0 or palyra_quorum_age_milliseconds > 30000
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} has no leader with a quorum.
          runbook: docs/alerts/PalyraNoLeader.md
      - alert: PalyraNotReady
        expr: palyra_ready == 0 unless palyra_replica_passive == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is not ready to serve nodes.
          runbook: docs/alerts/PalyraNotReady.md
      - alert: PalyraLeaderFlapping
        expr: increase(palyra_leader_changes_total[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports frequent leader changes.
          runbook: docs/alerts/PalyraLeaderFlapping.md
      - alert: PalyraReplicaLagging
        expr: palyra_raft_applied_index < on (job, namespace) group_left max by (job, namespace) (palyra_raft_applied_index offset 2m)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is more than two minutes behind.
          runbook: docs/alerts/PalyraReplicaLagging.md
      - alert: PalyraStateDiverged
        expr: palyra_state_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} has diverged from the state of its peers.
          runbook: docs/alerts/PalyraStateDiverged.md
      - alert: PalyraSelfCheckFailing
        expr: palyra_self_check_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} could not start again.
          runbook: docs/alerts/PalyraSelfCheckFailing.md
      - alert: PalyraArchiveFailing
        expr: palyra_backup_archive_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The continuous backup of leader {{ $labels.instance }} is failing.
          runbook: docs/alerts/PalyraArchiveFailing.md
      - alert: PalyraClusterHeld
        expr: palyra_cluster_held == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The restored cluster of replica {{ $labels.instance }} has not been opened.
          runbook: docs/alerts/PalyraClusterHeld.md
      - alert: PalyraCallsFailing
        expr: |
          sum without (grpc_service, grpc_method, grpc_code) (rate(grpc_server_handled_total{grpc_service=~"palyra.*",grpc_code=~"Unknown|DeadlineExceeded|Internal|Unavailable"}[5m]))
          / sum without (grpc_service, grpc_method, grpc_code) (rate(grpc_server_handled_total{grpc_service=~"palyra.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} fails more than 5% of its calls.
          runbook: docs/alerts/PalyraCallsFailing.md
      - alert: PalyraDiskSlow
        expr: histogram_quantile(0.99, rate(palyra_disk_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has a slow disk.
          runbook: docs/alerts/PalyraDiskSlow.md
      - alert: PalyraDiskFailing
        expr: palyra_disk_stalled_seconds > 3 or increase(palyra_disk_background_errors_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} has a disk that hangs or fails.
          runbook: docs/alerts/PalyraDiskFailing.md
      - alert: PalyraDiskFilling
        expr: palyra_disk_available_bytes / palyra_disk_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has less than 10% of its disk free.
          runbook: docs/alerts/PalyraDiskFilling.md
      - alert: PalyraInodesLow
        expr: palyra_disk_available_inodes / palyra_disk_size_inodes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has less than 10% of its inodes free.
          runbook: docs/alerts/PalyraInodesLow.md
      - alert: PalyraPoolFilling
        expr: palyra_pool_used{pool!="open_pairing_codes"} / palyra_pool_bound >= 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that the pool {{ $labels.pool }} is nearly full.
          runbook: docs/alerts/PalyraPoolFilling.md
      - alert: PalyraOpenFilesHigh
        expr: process_open_fds / process_max_fds > 0.8 and palyra_ready
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is near its limit of open files.
          runbook: docs/alerts/PalyraOpenFilesHigh.md
      - alert: PalyraClockSkew
        expr: abs(palyra_time_seconds - timestamp(palyra_time_seconds)) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has a clock skew of more than 10 seconds.
          runbook: docs/alerts/PalyraClockSkew.md
      - alert: PalyraCertificateNotRenewed
        expr: palyra_certificate_expiry_timestamp_seconds{certificate="replica"} - time() < ignoring (certificate) palyra_certificate_lifetime_seconds / 4
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has not renewed its certificate.
          runbook: docs/alerts/PalyraCertificateNotRenewed.md
      - alert: PalyraAuthorityExpiring
        expr: palyra_certificate_expiry_timestamp_seconds{certificate=~"authority|root"} - time() < 30 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} has an intermediate or root CA that expires within 30 days.
          runbook: docs/alerts/PalyraAuthorityExpiring.md
      - alert: PalyraAdminAccessEnding
        expr: palyra_admin_access_seconds < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that the last admin certificate expires within 7 days.
          runbook: docs/alerts/PalyraAdminAccessEnding.md
      - alert: PalyraNodesOffline
        expr: (palyra_nodes_offline + palyra_nodes_gone) / (palyra_nodes_offline + palyra_nodes_gone + palyra_nodes_online) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that more than 25% of the nodes are offline.
          runbook: docs/alerts/PalyraNodesOffline.md
      - alert: PalyraNodesGone
        expr: palyra_nodes_gone > 0 unless palyra_nodes_gone <= palyra_nodes_gone_expected
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports nodes that have been offline long enough to be marked as gone.
          runbook: docs/alerts/PalyraNodesGone.md
      - alert: PalyraRolloutsPaused
        expr: palyra_rollouts_paused > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports rollouts that are paused.
          runbook: docs/alerts/PalyraRolloutsPaused.md
      - alert: PalyraDeploymentsHalted
        expr: palyra_deployments_halted > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports deployments that are paused or stopped.
          runbook: docs/alerts/PalyraDeploymentsHalted.md
      - alert: PalyraDeploymentsStuck
        expr: palyra_deployments_stuck > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports deployments that are stuck on some nodes.
          runbook: docs/alerts/PalyraDeploymentsStuck.md
      - alert: PalyraDeploymentsFailing
        expr: palyra_deployments_failing > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} reports deployments that are failing on some nodes.
          runbook: docs/alerts/PalyraDeploymentsFailing.md
      - alert: PalyraMcpServersFailing
        expr: palyra_nodes_mcp_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports nodes with a failing MCP server.
          runbook: docs/alerts/PalyraMcpServersFailing.md
      - alert: PalyraNodesDegraded
        expr: palyra_nodes_degraded > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports nodes that cannot offer a capability or bundle.
          runbook: docs/alerts/PalyraNodesDegraded.md
      - alert: PalyraNodeChecksCritical
        expr: palyra_node_checks{state="critical"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports nodes whose check {{ $labels.check }} is critical.
          runbook: docs/alerts/PalyraNodeChecksCritical.md
      - alert: PalyraEmbeddingFailing
        expr: palyra_memory_embedding_failing == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that memory items cannot be embedded.
          runbook: docs/alerts/PalyraEmbeddingFailing.md
      - alert: PalyraSchedulesBlocked
        expr: palyra_schedules_blocked + palyra_schedules_auto_paused + palyra_schedules_unapproved > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports schedules that cannot start.
          runbook: docs/alerts/PalyraSchedulesBlocked.md
      - alert: PalyraSchedulesFailing
        expr: palyra_schedules_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports schedules that keep failing or being skipped.
          runbook: docs/alerts/PalyraSchedulesFailing.md
      - alert: PalyraSchedulesLate
        expr: palyra_schedules_overdue + palyra_schedules_ahead > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports schedules that are overdue or ahead of the cluster's clock.
          runbook: docs/alerts/PalyraSchedulesLate.md
      - alert: PalyraReceiversFailing
        expr: palyra_receivers_failing + palyra_receivers_suspended > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports receivers that do not get their messages.
          runbook: docs/alerts/PalyraReceiversFailing.md
      - alert: PalyraApprovalsWaiting
        expr: palyra_approval_oldest_age_seconds > 900
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports an approval that has been pending for more than 15 minutes.
          runbook: docs/alerts/PalyraApprovalsWaiting.md
      - alert: PalyraEnrolmentKeyWarned
        expr: palyra_enrolment_keys_warned > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports an enrolment key that needs attention.
          runbook: docs/alerts/PalyraEnrolmentKeyWarned.md
      - alert: PalyraMediationWaiting
        expr: palyra_jobs_awaiting_mediation > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports jobs that are waiting for consent at their node.
          runbook: docs/alerts/PalyraMediationWaiting.md
      - alert: PalyraWorkFailing
        expr: |
          increase(palyra_jobs_failed_total[1h]) / increase(palyra_jobs_finished_total[1h]) > 0.25
          or increase(palyra_runs_failed_total[1h]) / increase(palyra_runs_finished_total[1h]) > 0.25
          or increase(palyra_tasks_failed_total[1h]) / increase(palyra_tasks_finished_total[1h]) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that more than 25% of jobs, runs or tasks failed in the last hour.
          runbook: docs/alerts/PalyraWorkFailing.md
      - alert: PalyraBlobsMissing
        expr: palyra_blobs_missing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} knows blobs whose bytes no responding replica has.
          runbook: docs/alerts/PalyraBlobsMissing.md
      - alert: PalyraBlobCopiesLacking
        expr: palyra_blobs_lacking > palyra_blobs_missing
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} lacks blobs that another replica has.
          runbook: docs/alerts/PalyraBlobCopiesLacking.md
      - alert: PalyraBackupFailing
        expr: palyra_backup_failing == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that a step of the scheduled backup keeps failing.
          runbook: docs/alerts/PalyraBackupFailing.md
      - alert: PalyraBackupKeyNotExported
        expr: palyra_backup_kek_unexported == 1 and palyra_backup_last_success_timestamp_seconds > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that the key needed to restore backups has not been exported.
          runbook: docs/alerts/PalyraBackupKeyNotExported.md
      - alert: PalyraBackupOverdue
        expr: time() - palyra_backup_last_success_timestamp_seconds > 2 * (palyra_backup_interval_seconds > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports no successful backup in the last two backup intervals.
          runbook: docs/alerts/PalyraBackupOverdue.md
      - alert: PalyraBackupUntested
        expr: palyra_backup_last_success_timestamp_seconds - palyra_backup_last_trial_timestamp_seconds > 30 * 86400
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} reports that no recent backup has passed a trial restore.
          runbook: docs/alerts/PalyraBackupUntested.md
