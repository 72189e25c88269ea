# The conditions of etcd's standard alerts for a lost member, a lost leader and slow disks, for the trial in etcd.py.
#
# These are not etcd's own rules, which no package offers. They are written for this trial, with the same names, metrics,
# thresholds and times. To try the originals, name their file in ETCD_RULES.
groups:
  - name: etcd
    rules:
      - alert: etcdMembersDown
        expr: >-
          count by (job) (up{job=~".*etcd.*"} == 0)
          or count by (job) (sum by (job, To) (rate(etcd_network_peer_sent_failures_total[120s])) > 0.01)
        for: 20m
      - alert: etcdInsufficientMembers
        expr: 2 * sum by (job) (up{job=~".*etcd.*"}) <= count by (job) (up)
        for: 3m
      - alert: etcdNoLeader
        expr: etcd_server_has_leader < 1
        for: 1m
      - alert: etcdHighFsyncDurations
        expr: 0.5 < histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))
        for: 10m
      - alert: etcdHighCommitDurations
        expr: 0.25 < histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))
        for: 10m
      - alert: etcdGRPCRequestsSlow
        expr: 0.15 < histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket{grpc_type="unary"}[5m]))
        for: 10m
