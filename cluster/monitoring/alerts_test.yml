# For `promtool test rules`: each alert fires for the instance `bad`, and not for `good`.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'up{job="palyra",instance="good"}', values: 1+0x90}
    alert_rule_test:
      - alertname: PalyraReplicaDown
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad is down or cannot be scraped.
              runbook: docs/alerts/PalyraReplicaDown.md
  - interval: 1m
    input_series:
      - {series: 'palyra_has_leader{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_has_leader{job="palyra",instance="good"}', values: 1+0x90}
      - {series: 'palyra_quorum_age_milliseconds{job="palyra",instance="bad"}', values: 0+60000x90}
      - {series: 'palyra_quorum_age_milliseconds{job="palyra",instance="good"}', values: 90+0x90}
    alert_rule_test:
      - alertname: PalyraNoLeader
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has no leader with a quorum.
              runbook: docs/alerts/PalyraNoLeader.md
  - interval: 1m
    input_series:
      - {series: 'palyra_ready{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_ready{job="palyra",instance="good"}', values: 1+0x58 0 0 1}
    alert_rule_test:
      - alertname: PalyraNotReady
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad is not ready to serve nodes.
              runbook: docs/alerts/PalyraNotReady.md
  - interval: 1m
    input_series:
      - {series: 'palyra_leader_changes_total{job="palyra",instance="bad"}', values: 0+1x90}
      - {series: 'palyra_leader_changes_total{job="palyra",instance="good"}', values: 0+0x50 3+0x40}
    alert_rule_test:
      - alertname: PalyraLeaderFlapping
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports frequent leader changes.
              runbook: docs/alerts/PalyraLeaderFlapping.md
  - interval: 1m
    input_series:
      - {series: 'palyra_raft_applied_index{job="palyra",instance="bad"}', values: 5+0x90}
      - {series: 'palyra_raft_applied_index{job="palyra",instance="good"}', values: 0+100x90}
    alert_rule_test:
      - alertname: PalyraReplicaLagging
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad is more than two minutes behind.
              runbook: docs/alerts/PalyraReplicaLagging.md
  - interval: 1m
    input_series:
      - {series: 'palyra_state_diverged{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_state_diverged{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraStateDiverged
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has diverged from the state of its peers.
              runbook: docs/alerts/PalyraStateDiverged.md
  - interval: 1m
    input_series:
      - {series: 'palyra_self_check_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_self_check_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraSelfCheckFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad could not start again.
              runbook: docs/alerts/PalyraSelfCheckFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_cluster_held{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_cluster_held{job="palyra",instance="good"}', values: 1+0x30 0+0x60}
    alert_rule_test:
      - alertname: PalyraClusterHeld
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: The restored cluster of replica bad has not been opened.
              runbook: docs/alerts/PalyraClusterHeld.md
  - interval: 1m
    input_series:
      - {series: 'palyra_backup_archive_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_backup_archive_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraArchiveFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad}
            exp_annotations:
              summary: The continuous backup of leader bad is failing.
              runbook: docs/alerts/PalyraArchiveFailing.md
  - interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="palyra",instance="bad",grpc_service="palyra.a",grpc_code="Unavailable"}', values: 0+10x90}
      - {series: 'grpc_server_handled_total{job="palyra",instance="good",grpc_service="palyra.a",grpc_code="Unavailable"}', values: 0+1x90}
      - {series: 'grpc_server_handled_total{job="palyra",instance="bad",grpc_service="palyra.a",grpc_code="NotFound"}', values: 0+90x90}
      - {series: 'grpc_server_handled_total{job="palyra",instance="good",grpc_service="palyra.a",grpc_code="NotFound"}', values: 0+90x90}
    alert_rule_test:
      - alertname: PalyraCallsFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad fails more than 5% of its calls.
              runbook: docs/alerts/PalyraCallsFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_disk_fsync_duration_seconds_bucket{job="palyra",instance="bad",le="0.25"}', values: 0+90x90}
      - {series: 'palyra_disk_fsync_duration_seconds_bucket{job="palyra",instance="good",le="0.25"}', values: 0+100x90}
      - {series: 'palyra_disk_fsync_duration_seconds_bucket{job="palyra",instance="bad",le="0.5"}', values: 0+100x90}
      - {series: 'palyra_disk_fsync_duration_seconds_bucket{job="palyra",instance="good",le="0.5"}', values: 0+100x90}
      - {series: 'palyra_disk_fsync_duration_seconds_bucket{job="palyra",instance="bad",le="+Inf"}', values: 0+100x90}
      - {series: 'palyra_disk_fsync_duration_seconds_bucket{job="palyra",instance="good",le="+Inf"}', values: 0+100x90}
    alert_rule_test:
      - alertname: PalyraDiskSlow
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has a slow disk.
              runbook: docs/alerts/PalyraDiskSlow.md
  - interval: 1m
    input_series:
      - {series: 'palyra_disk_background_errors_total{job="palyra",instance="bad"}', values: 0+0x55 1+0x30}
      - {series: 'palyra_disk_background_errors_total{job="palyra",instance="good"}', values: 1+0x90}
    alert_rule_test:
      - alertname: PalyraDiskFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has a disk that hangs or fails.
              runbook: docs/alerts/PalyraDiskFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_disk_available_bytes{job="palyra",instance="bad"}', values: 9+0x90}
      - {series: 'palyra_disk_available_bytes{job="palyra",instance="good"}', values: 11+0x90}
      - {series: 'palyra_disk_size_bytes{job="palyra",instance="bad"}', values: 100+0x90}
      - {series: 'palyra_disk_size_bytes{job="palyra",instance="good"}', values: 100+0x90}
    alert_rule_test:
      - alertname: PalyraDiskFilling
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has less than 10% of its disk free.
              runbook: docs/alerts/PalyraDiskFilling.md
  - interval: 1m
    input_series:
      - {series: 'palyra_disk_available_inodes{job="palyra",instance="bad"}', values: 9+0x90}
      - {series: 'palyra_disk_available_inodes{job="palyra",instance="good"}', values: 11+0x90}
      - {series: 'palyra_disk_size_inodes{job="palyra",instance="bad"}', values: 100+0x90}
      - {series: 'palyra_disk_size_inodes{job="palyra",instance="good"}', values: 100+0x90}
    alert_rule_test:
      - alertname: PalyraInodesLow
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has less than 10% of its inodes free.
              runbook: docs/alerts/PalyraInodesLow.md
  - interval: 1m
    input_series:
      - {series: 'palyra_blobs_missing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_blobs_missing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraBlobsMissing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad knows blobs whose bytes no responding replica has.
              runbook: docs/alerts/PalyraBlobsMissing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_blobs_lacking{job="palyra",instance="bad"}', values: 3+0x90}
      - {series: 'palyra_blobs_lacking{job="palyra",instance="good"}', values: 2+0x90}
      - {series: 'palyra_blobs_missing{job="palyra",instance="bad"}', values: 2+0x90}
      - {series: 'palyra_blobs_missing{job="palyra",instance="good"}', values: 2+0x90}
    alert_rule_test:
      - alertname: PalyraBlobCopiesLacking
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad lacks blobs that another replica has.
              runbook: docs/alerts/PalyraBlobCopiesLacking.md
  - interval: 1m
    input_series:
      - {series: 'palyra_backup_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_backup_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraBackupFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that a step of the scheduled backup keeps failing.
              runbook: docs/alerts/PalyraBackupFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_memory_embedding_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_memory_embedding_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraEmbeddingFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that memory items cannot be embedded.
              runbook: docs/alerts/PalyraEmbeddingFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_receivers_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_receivers_suspended{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_receivers_failing{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_receivers_suspended{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraReceiversFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports receivers that do not get their messages.
              runbook: docs/alerts/PalyraReceiversFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_nodes_mcp_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_nodes_mcp_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraMcpServersFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports nodes with a failing MCP server.
              runbook: docs/alerts/PalyraMcpServersFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_nodes_degraded{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_nodes_degraded{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraNodesDegraded
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports nodes that cannot offer a capability or bundle.
              runbook: docs/alerts/PalyraNodesDegraded.md
  - interval: 1m
    input_series:
      - {series: 'palyra_node_checks{job="palyra",instance="bad",check="disk",state="critical"}', values: 1+0x90}
      - {series: 'palyra_node_checks{job="palyra",instance="good",check="disk",state="warning"}', values: 1+0x90}
    alert_rule_test:
      - alertname: PalyraNodeChecksCritical
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad, check: disk, state: critical}
            exp_annotations:
              summary: Replica bad reports nodes whose check disk is critical.
              runbook: docs/alerts/PalyraNodeChecksCritical.md
  - interval: 1m
    input_series:
      - {series: 'palyra_backup_kek_unexported{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_backup_kek_unexported{job="palyra",instance="good"}', values: 1+0x90}
      - {series: 'palyra_backup_last_success_timestamp_seconds{job="palyra",instance="bad"}', values: 5+0x90}
      - {series: 'palyra_backup_last_success_timestamp_seconds{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraBackupKeyNotExported
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that the key needed to restore backups has not been exported.
              runbook: docs/alerts/PalyraBackupKeyNotExported.md
  - interval: 1m
    input_series:
      - {series: 'palyra_pool_used{job="palyra",instance="bad",pool="company_people"}', values: 900+0x90}
      - {series: 'palyra_pool_used{job="palyra",instance="good",pool="company_people"}', values: 899+0x90}
      - {series: 'palyra_pool_bound{job="palyra",instance="bad",pool="company_people"}', values: 1000+0x90}
      - {series: 'palyra_pool_bound{job="palyra",instance="good",pool="company_people"}', values: 1000+0x90}
    alert_rule_test:
      - alertname: PalyraPoolFilling
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad, pool: company_people}
            exp_annotations:
              summary: Replica bad reports that the pool company_people is nearly full.
              runbook: docs/alerts/PalyraPoolFilling.md
  - interval: 1m
    input_series:
      - {series: 'process_open_fds{job="palyra",instance="bad"}', values: 900+0x90}
      - {series: 'process_open_fds{job="palyra",instance="good"}', values: 700+0x90}
      - {series: 'process_max_fds{job="palyra",instance="bad"}', values: 1024+0x90}
      - {series: 'process_max_fds{job="palyra",instance="good"}', values: 1024+0x90}
      - {series: 'palyra_ready{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_ready{job="palyra",instance="good"}', values: 1+0x90}
    alert_rule_test:
      - alertname: PalyraOpenFilesHigh
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad is near its limit of open files.
              runbook: docs/alerts/PalyraOpenFilesHigh.md
  - interval: 1m
    input_series:
      - {series: 'palyra_time_seconds{job="palyra",instance="bad"}', values: 30+60x90}
      - {series: 'palyra_time_seconds{job="palyra",instance="good"}', values: 1+60x90}
    alert_rule_test:
      - alertname: PalyraClockSkew
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has a clock skew of more than 10 seconds.
              runbook: docs/alerts/PalyraClockSkew.md
  - interval: 1m
    input_series:
      - {series: 'palyra_certificate_expiry_timestamp_seconds{job="palyra",instance="bad",certificate="replica"}', values: 20000+0x90}
      - {series: 'palyra_certificate_expiry_timestamp_seconds{job="palyra",instance="good",certificate="replica"}', values: 50000+0x90}
      - {series: 'palyra_certificate_lifetime_seconds{job="palyra",instance="bad"}', values: 86400+0x90}
      - {series: 'palyra_certificate_lifetime_seconds{job="palyra",instance="good"}', values: 86400+0x90}
    alert_rule_test:
      - alertname: PalyraCertificateNotRenewed
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad has not renewed its certificate.
              runbook: docs/alerts/PalyraCertificateNotRenewed.md
  - interval: 1m
    input_series:
      - {series: 'palyra_certificate_expiry_timestamp_seconds{job="palyra",instance="bad",certificate="root"}', values: 2000000+0x90}
      - {series: 'palyra_certificate_expiry_timestamp_seconds{job="palyra",instance="good",certificate="root"}', values: 3000000+0x90}
    alert_rule_test:
      - alertname: PalyraAuthorityExpiring
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad, certificate: root}
            exp_annotations:
              summary: Replica bad has an intermediate or root CA that expires within 30 days.
              runbook: docs/alerts/PalyraAuthorityExpiring.md
  - interval: 1m
    input_series:
      - {series: 'palyra_admin_access_seconds{job="palyra",instance="bad"}', values: 500000+0x90}
      - {series: 'palyra_admin_access_seconds{job="palyra",instance="good"}', values: 700000+0x90}
    alert_rule_test:
      - alertname: PalyraAdminAccessEnding
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that the last admin certificate expires within 7 days.
              runbook: docs/alerts/PalyraAdminAccessEnding.md
  - interval: 1m
    input_series:
      - {series: 'palyra_nodes_offline{job="palyra",instance="bad"}', values: 10+0x90}
      - {series: 'palyra_nodes_offline{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_nodes_gone{job="palyra",instance="bad"}', values: 20+0x90}
      - {series: 'palyra_nodes_gone{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_nodes_online{job="palyra",instance="bad"}', values: 70+0x90}
      - {series: 'palyra_nodes_online{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraNodesOffline
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that more than 25% of the nodes are offline.
              runbook: docs/alerts/PalyraNodesOffline.md
  - interval: 1m
    input_series:
      - {series: 'palyra_nodes_gone{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_nodes_gone{job="palyra",instance="good"}', values: 2+0x90}
      - {series: 'palyra_nodes_gone_expected{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_nodes_gone_expected{job="palyra",instance="good"}', values: 2+0x90}
    alert_rule_test:
      - alertname: PalyraNodesGone
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports nodes that have been offline long enough to be marked as gone.
              runbook: docs/alerts/PalyraNodesGone.md
  - interval: 1m
    input_series:
      - {series: 'palyra_rollouts_paused{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_rollouts_paused{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraRolloutsPaused
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports rollouts that are paused.
              runbook: docs/alerts/PalyraRolloutsPaused.md
  - interval: 1m
    input_series:
      - {series: 'palyra_deployments_halted{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_deployments_halted{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraDeploymentsHalted
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports deployments that are paused or stopped.
              runbook: docs/alerts/PalyraDeploymentsHalted.md
  - interval: 1m
    input_series:
      - {series: 'palyra_deployments_stuck{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_deployments_stuck{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraDeploymentsStuck
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports deployments that are stuck on some nodes.
              runbook: docs/alerts/PalyraDeploymentsStuck.md
  - interval: 1m
    input_series:
      - {series: 'palyra_deployments_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_deployments_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraDeploymentsFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports deployments that are failing on some nodes.
              runbook: docs/alerts/PalyraDeploymentsFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_schedules_blocked{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_schedules_blocked{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_schedules_auto_paused{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_schedules_auto_paused{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_schedules_unapproved{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_schedules_unapproved{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraSchedulesBlocked
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports schedules that cannot start.
              runbook: docs/alerts/PalyraSchedulesBlocked.md
  - interval: 1m
    input_series:
      - {series: 'palyra_schedules_failing{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_schedules_failing{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraSchedulesFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports schedules that keep failing or being skipped.
              runbook: docs/alerts/PalyraSchedulesFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_schedules_overdue{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_schedules_overdue{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_schedules_ahead{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_schedules_ahead{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraSchedulesLate
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports schedules that are overdue or ahead of the cluster's clock.
              runbook: docs/alerts/PalyraSchedulesLate.md
  - interval: 1m
    input_series:
      - {series: 'palyra_approval_oldest_age_seconds{job="palyra",instance="bad"}', values: 0+60x90}
      - {series: 'palyra_approval_oldest_age_seconds{job="palyra",instance="good"}', values: 60+0x90}
    alert_rule_test:
      - alertname: PalyraApprovalsWaiting
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports an approval that has been pending for more than 15 minutes.
              runbook: docs/alerts/PalyraApprovalsWaiting.md
  - interval: 1m
    input_series:
      - {series: 'palyra_enrolment_keys_warned{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_enrolment_keys_warned{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraEnrolmentKeyWarned
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports an enrolment key that needs attention.
              runbook: docs/alerts/PalyraEnrolmentKeyWarned.md
  - interval: 1m
    input_series:
      - {series: 'palyra_jobs_awaiting_mediation{job="palyra",instance="bad"}', values: 1+0x90}
      - {series: 'palyra_jobs_awaiting_mediation{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraMediationWaiting
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports jobs that are waiting for consent at their node.
              runbook: docs/alerts/PalyraMediationWaiting.md
  - interval: 1m
    input_series:
      - {series: 'palyra_jobs_failed_total{job="palyra",instance="bad"}', values: 0+1x90}
      - {series: 'palyra_jobs_failed_total{job="palyra",instance="good"}', values: 0+1x90}
      - {series: 'palyra_jobs_finished_total{job="palyra",instance="bad"}', values: 0+10x90}
      - {series: 'palyra_jobs_finished_total{job="palyra",instance="good"}', values: 0+10x90}
      - {series: 'palyra_runs_failed_total{job="palyra",instance="bad"}', values: 0+1x90}
      - {series: 'palyra_runs_failed_total{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_runs_finished_total{job="palyra",instance="bad"}', values: 0+2x90}
      - {series: 'palyra_runs_finished_total{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraWorkFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that more than 25% of jobs, runs or tasks failed in the last hour.
              runbook: docs/alerts/PalyraWorkFailing.md
  - interval: 1m
    input_series:
      - {series: 'palyra_backup_last_success_timestamp_seconds{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_backup_last_success_timestamp_seconds{job="palyra",instance="good"}', values: 0+0x90}
      - {series: 'palyra_backup_interval_seconds{job="palyra",instance="bad"}', values: 600+0x90}
      - {series: 'palyra_backup_interval_seconds{job="palyra",instance="good"}', values: 0+0x90}
    alert_rule_test:
      - alertname: PalyraBackupOverdue
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports no successful backup in the last two backup intervals.
              runbook: docs/alerts/PalyraBackupOverdue.md
  - interval: 1m
    input_series:
      - {series: 'palyra_backup_last_success_timestamp_seconds{job="palyra",instance="bad"}', values: 3000000+0x90}
      - {series: 'palyra_backup_last_success_timestamp_seconds{job="palyra",instance="good"}', values: 3000000+0x90}
      - {series: 'palyra_backup_last_trial_timestamp_seconds{job="palyra",instance="bad"}', values: 0+0x90}
      - {series: 'palyra_backup_last_trial_timestamp_seconds{job="palyra",instance="good"}', values: 2000000+0x90}
    alert_rule_test:
      - alertname: PalyraBackupUntested
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, job: palyra, instance: bad}
            exp_annotations:
              summary: Replica bad reports that no recent backup has passed a trial restore.
              runbook: docs/alerts/PalyraBackupUntested.md
