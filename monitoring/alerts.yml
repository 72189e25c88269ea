# Alert rules for Prometheus. Scrape each cluster as a job of its own, with a name that begins with "calamus".
# Its replicas may be in that job. The rules about the whole cluster leave them out, because their view may be old.
# The rules with `calamus_database_finding` only show what the nodes have judged. They ask the nodes that are ready,
# because one that is cut off has an old view.
groups:
  - name: calamus
    rules:
      - alert: CalamusNoQuorum
        expr: >-
          sum by (job) (calamus_ready unless calamus_is_replica == 1) == 0
          or (max by (job) (up{job=~"calamus.*"} unless last_over_time(calamus_is_replica[60m]) == 1) == 0
          unless max by (job) (calamus_ready) == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} can take writes."
          runbook: docs/operations/alerts.md#calamusnoquorum
      - alert: CalamusNodeDown
        expr: up{job=~"calamus.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          runbook: docs/operations/alerts.md#calamusnodedown
      - alert: CalamusNodeNotReady
        expr: >-
          calamus_ready == 0 and on (job) max by (job) (calamus_ready unless calamus_is_replica == 1) == 1
          unless calamus_is_replica == 1
          unless max_over_time(calamus_stopped[5m]) == 1 unless calamus_journal_pending_seconds > 5
          or (calamus_database_ready == 0 and on (job, database) calamus_database_ready == 1
          and on (job, instance) calamus_ready == 1
          unless calamus_database_problem == 1 unless calamus_database_journal_pending_seconds > 5)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but takes no part in {{ with $labels.database }}the database {{ . }}{{ else }}its cluster{{ end }}."
          runbook: docs/operations/alerts.md#calamusnodenotready
      - alert: CalamusDiskFailed
        expr: max_over_time(calamus_stopped[2m]) == 1 or calamus_journal_pending_seconds > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A write or sync on {{ $labels.instance }} has failed, or hangs."
          runbook: docs/operations/alerts.md#calamusdiskfailed
      - alert: CalamusFrequentElections
        expr: max by (job) (increase(calamus_leader_changes_total[15m]) unless calamus_is_replica == 1) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps changing its leader."
          runbook: docs/operations/alerts.md#calamusfrequentelections
      - alert: CalamusFollowerLagging
        expr: calamus_peer_lag_seconds > 5 and calamus_peer_up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} answers, but lags by {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#calamusfollowerlagging
      - alert: CalamusSlowDisk
        expr: >-
          histogram_quantile(0.9, rate(calamus_journal_sync_duration_seconds_bucket[2m])) > 0.064
          or sum without (database) (rate(calamus_database_slow_syncs_total[2m]))
          / sum without (database) (rate(calamus_database_syncs_total[2m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the syncs on {{ $labels.instance }} take over 64 ms."
          runbook: docs/operations/alerts.md#calamusslowdisk
      - alert: CalamusSlowWrites
        expr: histogram_quantile(0.9, sum by (job, le) (rate(calamus_batch_duration_seconds_bucket{part="replicated"}[2m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the commits of {{ $labels.job }} take over {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#calamusslowwrites
      - alert: CalamusWritesFrozen
        expr: >-
          max by (job) (calamus_database_finding{kind="frozen", database="default"}
          and on (job, instance) calamus_ready == 1) == 3
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The leader of {{ $labels.job }} is frozen, and refuses all writes."
          runbook: docs/operations/alerts.md#calamuswritesfrozen
      - alert: CalamusCallsRefused
        expr: >-
          sum by (job, result) (rate(calamus_calls_total{result=~"denied|limited"}[2m])) > 1
          or sum by (job, database, result) (rate(calamus_database_calls_total{result=~"denied|limited"}[2m])) > 1
          or sum by (job, result) (rate(calamus_databases_refused_calls_total[2m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refuses {{ $value | humanize }} calls a second as {{ $labels.result }}{{ with $labels.database }} in the database {{ . }}{{ end }}."
          runbook: docs/operations/alerts.md#calamuscallsrefused
      - alert: CalamusDiskFilling
        expr: >
          calamus_disk_free_bytes < 4 * 2^30
          + (calamus_data_bytes + sum without (database) (calamus_database_used_bytes) or calamus_data_bytes) / 4
          and calamus_disk_space_level == 0
          unless calamus_disk_free_bytes >= calamus_disk_size_bytes / 8
          + (calamus_data_bytes + sum without (database) (calamus_database_used_bytes) or calamus_data_bytes) / 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B free."
          runbook: docs/operations/alerts.md#calamusdiskfilling
      - alert: CalamusDiskFull
        expr: calamus_disk_space_level > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has too little space for writes."
          runbook: docs/operations/alerts.md#calamusdiskfull
      - alert: CalamusDamage
        expr: calamus_damaged_parts > 0 or increase(calamus_damage_found_total[60m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has changed stored bytes."
          runbook: docs/operations/alerts.md#calamusdamage
      - alert: CalamusBackupTooOld
        expr: >-
          max by (job, target) (calamus_database_finding{kind="backup_overdue", database="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The newest backup in {{ $labels.target }} is older than two intervals."
          runbook: docs/operations/alerts.md#calamusbackuptooold
      - alert: CalamusBackupFailing
        expr: >-
          max by (job, target) (calamus_database_finding{kind="backup_failed", database="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups to {{ $labels.target }} fail."
          runbook: docs/operations/alerts.md#calamusbackupfailing
      - alert: CalamusRestoreTestFailed
        expr: >-
          max by (job, target) (calamus_database_finding{kind="restore_test_failed", database="default"}
          and on (job, instance) calamus_ready == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The newest backup in {{ $labels.target }} could not be restored."
          runbook: docs/operations/alerts.md#calamusrestoretestfailed
      - alert: CalamusBackupsNotExpiring
        expr: >-
          max by (job, target) (calamus_database_finding{kind="expiry_failed", database="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Old backups in {{ $labels.target }} are not removed."
          runbook: docs/operations/alerts.md#calamusbackupsnotexpiring
      - alert: CalamusBackupLocationUnusable
        expr: >-
          max by (job, target) (calamus_database_finding{kind=~"backup_location|backup_shared", database="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node cannot use the location of {{ $labels.target }}, or another cluster tries to."
          runbook: docs/operations/alerts.md#calamusbackuplocationunusable
      - alert: CalamusBackupMissing
        expr: >-
          max by (job, database, target) (calamus_database_finding{kind=~"backup_missing|backup_key"}
          and on (job, instance) calamus_ready == 1)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.target }} lacks a sound backup of the database {{ $labels.database }}."
          runbook: docs/operations/alerts.md#calamusbackupmissing
      - alert: CalamusBackupGap
        expr: >-
          max by (job, database, target) (calamus_database_finding{kind="backup_gap"}
          and on (job, instance) calamus_ready == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Some moments of the database {{ $labels.database }} can no longer be restored from {{ $labels.target }}."
          runbook: docs/operations/alerts.md#calamusbackupgap
      - alert: CalamusCertificateExpiring
        expr: >
          (calamus_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
          unless calamus_certificate_renewal_timestamp_seconds > time()
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#calamuscertificateexpiring
      - alert: CalamusWatcherLagging
        expr: calamus_watcher_lag_txns > 1000 or calamus_database_watcher_lag_txns > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A watch on {{ $labels.instance }} lags by {{ $value }} transactions{{ with $labels.database }} in the database {{ . }}{{ end }}."
          runbook: docs/operations/alerts.md#calamuswatcherlagging
      - alert: CalamusOpenFilesNearLimit
        expr: process_open_fds{job=~"calamus.*"} / process_max_fds > 0.75
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its open files."
          runbook: docs/operations/alerts.md#calamusopenfilesnearlimit
      - alert: CalamusClockWrong
        expr: abs(calamus_clock_timestamp_seconds - timestamp(calamus_clock_timestamp_seconds)) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from that of Prometheus by {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#calamusclockwrong
      - alert: CalamusReplicaLagging
        expr: >-
          count by (job) (calamus_replica_age_seconds > 10)
          or sum by (job) (calamus_relay_lagging_replicas unless calamus_is_replica == 1) > 0
          or sum by (job, database) (calamus_database_lagging_replicas) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "At least {{ $value }} of the replicas of {{ $labels.job }} lag by over ten seconds{{ with $labels.database }} in the database {{ . }}{{ end }}."
          runbook: docs/operations/alerts.md#calamusreplicalagging
      - alert: CalamusStandbyMissing
        expr: >-
          max by (job) (calamus_standbys - calamus_standbys_unfenced and calamus_is_leader == 1)
          - sum by (job) (calamus_relay_standbys) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No member feeds {{ $value }} of the stand-by nodes of {{ $labels.job }}."
          runbook: docs/operations/alerts.md#calamusstandbymissing
      - alert: CalamusStandbyDatabasesBehind
        expr: calamus_standby_databases_behind > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The stand-by {{ $labels.instance }} is behind in {{ $value }} of the named databases."
          runbook: docs/operations/alerts.md#calamusstandbydatabasesbehind
      - alert: CalamusOldMemberNotFenced
        expr: max by (job) (calamus_standbys_unfenced and calamus_is_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The news of a forced promotion has not reached {{ $value }} of the nodes of {{ $labels.job }}."
          runbook: docs/operations/alerts.md#calamusoldmembernotfenced
      - alert: CalamusDatabaseCopyBroken
        expr: calamus_database_problem == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The copy of the database {{ $labels.database }} on {{ $labels.instance }} does not work."
          runbook: docs/operations/alerts.md#calamusdatabasecopybroken
      - alert: CalamusDatabaseWithoutLeader
        expr: max by (job, database) (calamus_database_is_leader) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The database {{ $labels.database }} of {{ $labels.job }} is in use, but has no leader."
          runbook: docs/operations/alerts.md#calamusdatabasewithoutleader
      - alert: CalamusDatabaseNearQuota
        expr: >-
          max by (job, database) (calamus_database_finding{kind="quota", database!="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The database {{ $labels.database }} of {{ $labels.job }} uses at least 90 % of its quota."
          runbook: docs/operations/alerts.md#calamusdatabasenearquota
      - alert: CalamusDatabaseNoQuorum
        expr: >-
          max by (job, database) (calamus_database_finding{kind="no_quorum", database!="default"}
          and on (job, instance) calamus_ready == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The database {{ $labels.database }} of {{ $labels.job }} has too few working copies."
          runbook: docs/operations/alerts.md#calamusdatabasenoquorum
      - alert: CalamusDatabaseDiskHangs
        expr: calamus_database_journal_pending_seconds > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A write or sync of the database {{ $labels.database }} on {{ $labels.instance }} hangs."
          runbook: docs/operations/alerts.md#calamusdatabasediskhangs
      - alert: CalamusDatabaseFrequentElections
        expr: max by (job, database) (increase(calamus_database_leader_changes_total[15m])) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The database {{ $labels.database }} of {{ $labels.job }} keeps changing its leader."
          runbook: docs/operations/alerts.md#calamusdatabasefrequentelections
      - alert: CalamusDatabaseLagging
        expr: calamus_database_lag_seconds > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A copy of the database {{ $labels.database }} answers, but lags by {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#calamusdatabaselagging
      - alert: CalamusDatabaseSlowWrites
        expr: >-
          sum by (job, database) (rate(calamus_database_batch_seconds_total[2m]))
          / sum by (job, database) (rate(calamus_database_batches_total[2m])) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The commits of the database {{ $labels.database }} take {{ $value | humanizeDuration }} on average."
          runbook: docs/operations/alerts.md#calamusdatabaseslowwrites
      - alert: CalamusDatabaseWritesFrozen
        expr: >-
          max by (job, database) (calamus_database_finding{kind="frozen", database!="default"}
          and on (job, instance) calamus_ready == 1) == 3
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The leader of the database {{ $labels.database }} is frozen, and refuses all writes."
          runbook: docs/operations/alerts.md#calamusdatabasewritesfrozen
      - alert: CalamusDatabaseDamage
        # `increase` would miss a counter whose first sample is 1.
        expr: >-
          calamus_database_damaged_parts > 0 or (max_over_time(calamus_database_damage_found_total[60m]) > 0
          unless calamus_database_damage_found_total == calamus_database_damage_found_total offset 60m)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has changed stored bytes of the database {{ $labels.database }}."
          runbook: docs/operations/alerts.md#calamusdatabasedamage
      - alert: CalamusDatabaseBackupTooOld
        expr: >-
          max by (job, database, target) (calamus_database_finding{kind="backup_overdue", database!="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The newest backup of the database {{ $labels.database }} in {{ $labels.target }} is older than two intervals."
          runbook: docs/operations/alerts.md#calamusdatabasebackuptooold
      - alert: CalamusDatabaseBackupFailing
        expr: >-
          max by (job, database, target) (calamus_database_finding{kind="backup_failed", database!="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups of the database {{ $labels.database }} to {{ $labels.target }} fail."
          runbook: docs/operations/alerts.md#calamusdatabasebackupfailing
      - alert: CalamusDatabaseRestoreTestFailed
        expr: >-
          max by (job, database, target) (calamus_database_finding{kind="restore_test_failed", database!="default"}
          and on (job, instance) calamus_ready == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The newest backup of the database {{ $labels.database }} in {{ $labels.target }} could not be restored."
          runbook: docs/operations/alerts.md#calamusdatabaserestoretestfailed
      - alert: CalamusDatabaseBackupsNotExpiring
        expr: >-
          max by (job, database, target) (calamus_database_finding{kind="expiry_failed", database!="default"}
          and on (job, instance) calamus_ready == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Old backups of the database {{ $labels.database }} in {{ $labels.target }} are not removed."
          runbook: docs/operations/alerts.md#calamusdatabasebackupsnotexpiring
      - alert: CalamusDatabaseUnhealthy
        # A node that is cut off has the worst view, so the best one counts. The other alerts name causes, and come first.
        expr: >-
          min by (job, database) (calamus_database_health) > 0
          unless on (job, database) ALERTS{alertname=~"Calamus.*", alertname!="CalamusDatabaseUnhealthy"}
          unless on (job) ALERTS{alertname=~"Calamus.*", database=""}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The database {{ $labels.database }} of {{ $labels.job }} is not healthy."
          runbook: docs/operations/alerts.md#calamusdatabaseunhealthy
