# For `promtool test rules`. Each fault begins at minute 10: before it no alert fires, and after it only the named ones.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: every node is cut off
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x9 0x20'}
      - {series: 'calamus_stopped{job="calamus", instance="n1"}', values: '0x30'}
      - {series: 'calamus_ready{job="calamus", instance="n2"}', values: '1x9 0x20'}
    promql_expr_test:
      - &calm {eval_time: 9m, expr: &firing 'group by (alertname) (ALERTS{alertstate="firing"})', exp_samples: []}
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNoQuorum"}', value: 1}]}
  - name: one node is killed
    interval: 1m
    input_series:
      - {series: 'up{job="calamus", instance="n1"}', values: '1x9 0x20'}
      - {series: 'up{job="calamus", instance="n2"}', values: '1x30'}
      - {series: 'up{job="other", instance="n1"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNodeDown"}', value: 1}]}
  - name: all nodes are killed
    interval: 1m
    input_series:
      - {series: 'up{job="calamus", instance="n1"}', values: '1x9 0x20'}
      - {series: 'up{job="calamus", instance="n2"}', values: '1x9 0x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNoQuorum"}', value: 1}, {labels: '{alertname="CalamusNodeDown"}', value: 1}]}
  - name: one node is cut off
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x9 0x20'}
      - {series: 'calamus_stopped{job="calamus", instance="n1"}', values: '0x30'}
      - {series: 'calamus_ready{job="calamus", instance="n2"}', values: '1x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNodeNotReady"}', value: 1}]}
  - name: a sync fails
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x9 0x20'}
      - {series: 'calamus_stopped{job="calamus", instance="n1"}', values: '0x9 1x20'}
      - {series: 'calamus_ready{job="calamus", instance="n2"}', values: '1x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDiskFailed"}', value: 1}]}
  - name: a sync hangs
    interval: 1m
    input_series:
      - {series: 'calamus_journal_pending_seconds{job="calamus", instance="n1"}', values: '0.2x9 30+60x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDiskFailed"}', value: 1}]}
  - name: a rolling restart, then an election a minute
    interval: 1m
    input_series:
      - {series: 'calamus_leader_changes_total{job="calamus", instance="n1"}', values: '0 1 2 3x6 4+1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusFrequentElections"}', value: 1}]}
  - name: a follower falls behind, and another is dead
    interval: 1m
    input_series:
      - {series: 'calamus_peer_lag_seconds{job="calamus", instance="n1", peer="n2"}', values: '0.1x9 60x20'}
      - {series: 'calamus_peer_up{job="calamus", instance="n1", peer="n2"}', values: '1x30'}
      - {series: 'calamus_peer_lag_seconds{job="calamus", instance="n1", peer="n3"}', values: '900x30'}
      - {series: 'calamus_peer_up{job="calamus", instance="n1", peer="n3"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusFollowerLagging"}', value: 1}]}
  - name: syncs become slow
    interval: 1m
    input_series:
      - {series: 'calamus_journal_sync_duration_seconds_bucket{job="calamus", instance="n1", le="0.032768"}', values: '0+60x9 540x20'}
      - {series: 'calamus_journal_sync_duration_seconds_bucket{job="calamus", instance="n1", le="0.131072"}', values: '0+60x30'}
      - {series: 'calamus_journal_sync_duration_seconds_bucket{job="calamus", instance="n1", le="+Inf"}', values: '0+60x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusSlowDisk"}', value: 1}]}
  - name: commits become slow
    interval: 1m
    input_series:
      - {series: 'calamus_batch_duration_seconds_bucket{job="calamus", instance="n1", le="0.131072", part="replicated"}', values: '0+60x9 540x20'}
      - {series: 'calamus_batch_duration_seconds_bucket{job="calamus", instance="n1", le="0.524288", part="replicated"}', values: '0+60x30'}
      - {series: 'calamus_batch_duration_seconds_bucket{job="calamus", instance="n1", le="+Inf", part="replicated"}', values: '0+60x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusSlowWrites"}', value: 1}]}
  - name: a frozen follower becomes the leader
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="default", kind="frozen"}', values: '2x9 3x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusWritesFrozen"}', value: 1}]}
  - name: a client loses its right
    interval: 1m
    input_series:
      - {series: 'calamus_calls_total{job="calamus", instance="n1", result="denied"}', values: '0+10x9 700+600x20'}
      - {series: 'calamus_calls_total{job="calamus", instance="n1", result="invalid"}', values: '0+9000x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusCallsRefused"}', value: 1}]}
  - name: space becomes short
    interval: 1m
    input_series:
      - {series: 'calamus_disk_free_bytes{job="calamus", instance="n1"}', values: '40000000000x9 20000000000x20'}
      - {series: 'calamus_data_bytes{job="calamus", instance="n1"}', values: '100000000000x30'}
      - {series: 'calamus_disk_space_level{job="calamus", instance="n1"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDiskFilling"}', value: 1}]}
  - name: a small volume has room, until it becomes short
    interval: 1m
    input_series:
      - {series: 'calamus_disk_size_bytes{job="calamus", instance="n1"}', values: '256000000x30'}
      - {series: 'calamus_disk_free_bytes{job="calamus", instance="n1"}', values: '100000000x9 50000000x20'}
      - {series: 'calamus_data_bytes{job="calamus", instance="n1"}', values: '100000000x30'}
      - {series: 'calamus_disk_space_level{job="calamus", instance="n1"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDiskFilling"}', value: 1}]}
  - name: space runs out
    interval: 1m
    input_series:
      - {series: 'calamus_disk_free_bytes{job="calamus", instance="n1"}', values: '40000000000x9 1000x20'}
      - {series: 'calamus_data_bytes{job="calamus", instance="n1"}', values: '1000x30'}
      - {series: 'calamus_disk_space_level{job="calamus", instance="n1"}', values: '0x9 1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDiskFull"}', value: 1}]}
  - name: a page is damaged, and repaired at once
    interval: 1m
    input_series:
      - {series: 'calamus_damaged_parts{job="calamus", instance="n1"}', values: '0x30'}
      - {series: 'calamus_damage_found_total{job="calamus", instance="n1"}', values: '0x9 1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDamage"}', value: 1}]}
  - name: backups stop without an error
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="default", kind="backup_overdue", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusBackupTooOld"}', value: 1}]}
  - name: a backup fails once, and later for good
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="default", kind="backup_failed", target="cold"}', values: '_ 2 2 stale _x6 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusBackupFailing"}', value: 1}]}
  - name: a test restore fails
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="default", kind="restore_test_failed", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusRestoreTestFailed"}', value: 1}]}
  - name: old backups cannot be removed
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="default", kind="expiry_failed", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusBackupsNotExpiring"}', value: 1}]}
  - name: a clone uses the location of the backups
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="default", kind="backup_shared", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusBackupLocationUnusable"}', value: 1}]}
  - name: a lost backup is not replaced
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="backup_missing", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 28m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusBackupMissing"}', value: 1}]}
  - name: the backups have a gap
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="backup_gap", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusBackupGap"}', value: 1}]}
  - name: a certificate has two weeks left, and another node has no TLS
    interval: 1m
    input_series:
      - {series: 'calamus_certificate_expiry_timestamp_seconds{job="calamus", instance="n1"}', values: '1210200x30'}
      - {series: 'calamus_certificate_expiry_timestamp_seconds{job="calamus", instance="n2"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusCertificateExpiring"}', value: 1}]}
  - name: a certificate of one day is not renewed
    interval: 1m
    input_series:
      - {series: 'calamus_certificate_expiry_timestamp_seconds{job="calamus", instance="n1"}', values: '7800x30'}
      - {series: 'calamus_certificate_renewal_timestamp_seconds{job="calamus", instance="n1"}', values: '600x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusCertificateExpiring"}', value: 1}]}
  - name: a watcher stops reading
    interval: 1m
    input_series:
      - {series: 'calamus_watcher_lag_txns{job="calamus", instance="n1"}', values: '50x9 2000+2000x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusWatcherLagging"}', value: 1}]}
  - name: connections pile up
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="calamus", instance="n1"}', values: '2000x9 3500x20'}
      - {series: 'process_max_fds{job="calamus", instance="n1"}', values: '4096x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusOpenFilesNearLimit"}', value: 1}]}
  - name: a clock jumps a minute back
    interval: 1m
    input_series:
      - {series: 'calamus_clock_timestamp_seconds{job="calamus", instance="n1"}', values: '1+60x9 540+60x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusClockWrong"}', value: 1}]}
  - name: a scraped replica finds no parent
    interval: 1m
    input_series:
      - {series: 'calamus_is_replica{job="calamus", instance="r1"}', values: '1x30'}
      - {series: 'calamus_replica_age_seconds{job="calamus", instance="r1"}', values: '0.5x9 30+60x20'}
      - {series: 'calamus_ready{job="calamus", instance="r1"}', values: '1x9 0x20'}
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusReplicaLagging"}', value: 1}]}
  - name: a replica that is not scraped lags briefly, and later for good
    interval: 1m
    input_series:
      - {series: 'calamus_is_replica{job="calamus", instance="n1"}', values: '0x30'}
      - {series: 'calamus_relay_lagging_replicas{job="calamus", instance="n1"}', values: '0 1 1 0x6 1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusReplicaLagging"}', value: 1}]}
  - name: a delayed replica is never ready, and has an old view of its cluster
    interval: 1m
    input_series:
      - {series: 'calamus_is_replica{job="calamus", instance="r1"}', values: '1x30'}
      - {series: 'up{job="calamus", instance="r1"}', values: '1x30'}
      - {series: 'calamus_ready{job="calamus", instance="r1"}', values: '0x30'}
      - {series: 'calamus_is_leader{job="calamus", instance="r1"}', values: '0x30'}
      - {series: 'calamus_leader_changes_total{job="calamus", instance="r1"}', values: '0+1x30'}
      - {series: 'calamus_standbys{job="calamus", instance="r1"}', values: '3x30'}
      - {series: 'calamus_standbys_unfenced{job="calamus", instance="r1"}', values: '1x30'}
      - {series: 'calamus_relay_standbys{job="calamus", instance="r1"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: []}
  - name: all members are killed, and a replica still answers
    interval: 1m
    input_series:
      - {series: 'calamus_is_replica{job="calamus", instance="r1"}', values: '1x30'}
      - {series: 'up{job="calamus", instance="r1"}', values: '1x30'}
      - {series: 'calamus_ready{job="calamus", instance="r1"}', values: '1x9 0x20'}
      - {series: 'up{job="calamus", instance="n1"}', values: '1x9 0x20'}
      - {series: 'calamus_is_replica{job="calamus", instance="n1"}', values: '0x9 stale'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNoQuorum"}', value: 1}, {labels: '{alertname="CalamusNodeDown"}', value: 1}]}
  - name: the only replica of a job without members is killed
    interval: 1m
    input_series:
      - {series: 'calamus_is_replica{job="calamus", instance="r1"}', values: '1x9 stale'}
      - {series: 'up{job="calamus", instance="r1"}', values: '1x9 0x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNodeDown"}', value: 1}]}
  - name: a replica of a job without members stays down for long
    interval: 1m
    input_series:
      - {series: 'calamus_is_replica{job="calamus", instance="r1"}', values: '1x9 stale'}
      - {series: 'up{job="calamus", instance="r1"}', values: '1x9 0x90'}
      - {series: 'calamus_is_replica{job="calamus", instance="r2"}', values: '1x100'}
      - {series: 'up{job="calamus", instance="r2"}', values: '1x100'}
      - {series: 'calamus_ready{job="calamus", instance="r2"}', values: '1x100'}
    promql_expr_test:
      - *calm
      - {eval_time: 90m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNodeDown"}', value: 1}]}
  - name: one of three stand-by nodes is killed
    interval: 1m
    input_series:
      - {series: 'calamus_is_leader{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_standbys{job="calamus", instance="n1"}', values: '3x30'}
      - {series: 'calamus_standbys_unfenced{job="calamus", instance="n1"}', values: '0x30'}
      - {series: 'calamus_relay_standbys{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_relay_standbys{job="calamus", instance="n2"}', values: '2x9 1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusStandbyMissing"}', value: 1}]}
  - name: a stand-by copies a new database, and later cannot follow it
    interval: 1m
    input_series:
      - {series: 'calamus_standby_databases_behind{job="calamus", instance="s1"}', values: '0 1 1 0x6 1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusStandbyDatabasesBehind"}', value: 1}]}
  - name: a stand-by is promoted, and the old members stay away
    interval: 1m
    input_series:
      - {series: 'calamus_is_leader{job="calamus", instance="s1"}', values: '0x9 1x20'}
      - {series: 'calamus_standbys{job="calamus", instance="s1"}', values: '1x9 3x20'}
      - {series: 'calamus_standbys_unfenced{job="calamus", instance="s1"}', values: '0x9 3x20'}
      - {series: 'calamus_relay_standbys{job="calamus", instance="s1"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusOldMemberNotFenced"}', value: 1}]}
  - name: a copy of a named database breaks
    interval: 1m
    input_series:
      - {series: 'calamus_database_problem{job="calamus", instance="n1", database="shop"}', values: '0x9 1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseCopyBroken"}', value: 1}]}
  - name: one database loses its leader, and another closes
    interval: 1m
    input_series:
      - {series: 'calamus_database_is_leader{job="calamus", instance="n1", database="shop"}', values: '1x9 stale'}
      - {series: 'calamus_database_is_leader{job="calamus", instance="n2", database="shop"}', values: '0x30'}
      - {series: 'calamus_database_is_leader{job="calamus", instance="n1", database="blog"}', values: '1x9 stale'}
      - {series: 'calamus_database_is_leader{job="calamus", instance="n2", database="blog"}', values: '0x9 stale'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseWithoutLeader"}', value: 1}]}
  - name: a database fills its quota
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="quota"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseNearQuota"}', value: 1}]}
  - name: a closed database loses all its nodes
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="no_quorum"}', values: '_x10 3x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseNoQuorum"}', value: 1}]}
  - name: a copy breaks that its database cannot spare
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="no_quorum"}', values: '_x10 3x20'}
      - {series: 'calamus_database_problem{job="calamus", instance="n1", database="shop"}', values: '0x9 1x20'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="CalamusDatabaseNoQuorum"}', value: 1}
          - {labels: '{alertname="CalamusDatabaseCopyBroken"}', value: 1}
  - name: a sync of a database hangs
    interval: 1m
    input_series:
      - {series: 'calamus_database_journal_pending_seconds{job="calamus", instance="n1", database="shop"}', values: '0x9 60+60x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseDiskHangs"}', value: 1}]}
  - name: a database keeps changing its leader
    interval: 1m
    input_series:
      - {series: 'calamus_database_leader_changes_total{job="calamus", instance="n1", database="shop"}', values: '0x9 1+1x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseFrequentElections"}', value: 1}]}
  - name: a copy lags
    interval: 1m
    input_series:
      - {series: 'calamus_database_lag_seconds{job="calamus", instance="n1", database="shop"}', values: '1x9 30x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseLagging"}', value: 1}]}
  - name: the commits of a database become slow
    interval: 1m
    input_series:
      - {series: 'calamus_database_batches_total{job="calamus", instance="n1", database="shop"}', values: '0+100x30'}
      - {series: 'calamus_database_batch_seconds_total{job="calamus", instance="n1", database="shop"}', values: '0+1x9 39+30x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseSlowWrites"}', value: 1}]}
  - name: a frozen copy begins to lead
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="frozen"}', values: '2x9 3x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseWritesFrozen"}', value: 1}]}
  - name: a copy opens, and has repaired damage before its first scrape
    interval: 1m
    input_series:
      - {series: 'calamus_database_damage_found_total{job="calamus", instance="n1", database="shop"}', values: '_x10 1x80'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseDamage"}', value: 1}]}
      - {eval_time: 80m, expr: *firing, exp_samples: []}
  - name: the backups of a database fail
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="backup_failed", target="cold"}', values: '_x10 2x20'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="backup_overdue", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="CalamusDatabaseBackupFailing"}', value: 1}
          - {labels: '{alertname="CalamusDatabaseBackupTooOld"}', value: 1}
  - name: a node is cut off, and has an old view of a database
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_ready{job="calamus", instance="n2"}', values: '1x9 0x20'}
      - {series: 'calamus_database_finding{job="calamus", instance="n2", database="shop", kind="no_quorum"}', values: '_x10 3x20'}
      - {series: 'calamus_database_finding{job="calamus", instance="n2", database="shop", kind="backup_overdue", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNodeNotReady"}', value: 1}]}
  - name: a backup of a database is damaged
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="restore_test_failed", target="cold"}', values: '_x10 2x20'}
      - {series: 'calamus_database_finding{job="calamus", instance="n1", database="shop", kind="expiry_failed", target="cold"}', values: '_x10 2x20'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="CalamusDatabaseRestoreTestFailed"}', value: 1}
          - {labels: '{alertname="CalamusDatabaseBackupsNotExpiring"}', value: 1}
  - name: a database reaches its quota of writes
    interval: 1m
    input_series:
      - {series: 'calamus_database_calls_total{job="calamus", instance="n1", database="shop", result="limited"}', values: '0+10x9 700+600x20'}
      - {series: 'calamus_database_calls_total{job="calamus", instance="n1", database="blog", result="ok"}', values: '0+9000x30'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: &named 'group by (alertname, database) (ALERTS{alertstate="firing"})'
        exp_samples: [{labels: '{alertname="CalamusCallsRefused", database="shop"}', value: 1}]
  - name: a closed database gets wrong passwords
    interval: 1m
    input_series:
      - {series: 'calamus_databases_refused_calls_total{job="calamus", instance="n1", result="denied"}', values: '0+10x9 700+600x20'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *named
        exp_samples: [{labels: '{alertname="CalamusCallsRefused"}', value: 1}]
  - name: a watcher of a database stops reading
    interval: 1m
    input_series:
      - {series: 'calamus_database_watcher_lag_txns{job="calamus", instance="n1", database="shop"}', values: '50x9 2000+2000x20'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *named
        exp_samples: [{labels: '{alertname="CalamusWatcherLagging", database="shop"}', value: 1}]
  - name: a replica of a database lags briefly, and later for good
    interval: 1m
    input_series:
      - {series: 'calamus_database_lagging_replicas{job="calamus", instance="n1", database="shop"}', values: '0 1 1 0x6 1x20'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *named
        exp_samples: [{labels: '{alertname="CalamusReplicaLagging", database="shop"}', value: 1}]
  - name: syncs become slow while only named databases write
    interval: 1m
    input_series:
      - {series: 'calamus_database_syncs_total{job="calamus", instance="n1", database="shop"}', values: '0+100x30'}
      - {series: 'calamus_database_slow_syncs_total{job="calamus", instance="n1", database="shop"}', values: '0+5x9 65+20x20'}
      - {series: 'calamus_database_syncs_total{job="calamus", instance="n1", database="blog"}', values: '0+1x30'}
      - {series: 'calamus_database_slow_syncs_total{job="calamus", instance="n1", database="blog"}', values: '0+1x30'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *named
        exp_samples: [{labels: '{alertname="CalamusSlowDisk"}', value: 1}]
  - name: space becomes short for the named databases together
    interval: 1m
    input_series:
      - {series: 'calamus_disk_size_bytes{job="calamus", instance="n1"}', values: '128000000000x30'}
      - {series: 'calamus_disk_free_bytes{job="calamus", instance="n1"}', values: '40000000000x9 20000000000x20'}
      - {series: 'calamus_disk_space_level{job="calamus", instance="n1"}', values: '0x30'}
      - {series: 'calamus_data_bytes{job="calamus", instance="n1"}', values: '1000x30'}
      - {series: 'calamus_database_used_bytes{job="calamus", instance="n1", database="shop"}', values: '40000000000x30'}
      - {series: 'calamus_database_used_bytes{job="calamus", instance="n1", database="blog"}', values: '40000000000x30'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *named
        exp_samples: [{labels: '{alertname="CalamusDiskFilling"}', value: 1}]
  - name: a copy on a ready node drops out, and another database has no ready copy
    interval: 1m
    input_series:
      - {series: 'calamus_ready{job="calamus", instance="n1"}', values: '1x30'}
      - {series: 'calamus_database_ready{job="calamus", instance="n1", database="shop"}', values: '1x9 0x20'}
      - {series: 'calamus_database_ready{job="calamus", instance="n2", database="shop"}', values: '1x30'}
      - {series: 'calamus_database_ready{job="calamus", instance="n1", database="blog"}', values: '0x30'}
    promql_expr_test:
      - *calm
      - eval_time: 20m
        expr: *named
        exp_samples: [{labels: '{alertname="CalamusNodeNotReady", database="shop"}', value: 1}]
  - name: a database stays unhealthy, and only a node that is cut off says so of another
    interval: 1m
    input_series:
      - {series: 'calamus_database_health{job="calamus", instance="n1", database="shop"}', values: '0x9 2x30'}
      - {series: 'calamus_database_health{job="calamus", instance="n1", database="blog"}', values: '3x40'}
      - {series: 'calamus_database_health{job="calamus", instance="n2", database="blog"}', values: '0x40'}
    promql_expr_test:
      - *calm
      - {eval_time: 20m, expr: *firing, exp_samples: []}
      - {eval_time: 30m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusDatabaseUnhealthy"}', value: 1}]}
  - name: a dead node explains why its databases are unhealthy
    interval: 1m
    input_series:
      - {series: 'up{job="calamus", instance="n1"}', values: '1x9 0x30'}
      - {series: 'up{job="calamus", instance="n2"}', values: '1x40'}
      - {series: 'calamus_database_health{job="calamus", instance="n2", database="shop"}', values: '0x9 2x30'}
    promql_expr_test:
      - *calm
      - {eval_time: 30m, expr: *firing, exp_samples: [{labels: '{alertname="CalamusNodeDown"}', value: 1}]}
