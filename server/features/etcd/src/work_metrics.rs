//! etcd's metrics about the work that a member does.
//!
//! Every member of etcd executes every write, and counts it. Here only the leader executes it, so
//! the node that has taken it from the client counts it.

use std::sync::atomic::Ordering::Relaxed;

use calamus_etcd::{Counted, Etcd, LeaderCounts};
use calamus_host::access::calls::Need;
use calamus_host::database::Database;
use calamus_host::metrics::calls::Figures;
use calamus_host::metrics::exposition::{COUNTS, Page, SECONDS, labels};
use calamus_host::metrics::process;
use calamus_proto::v1::NodeStatus;
use tonic::Code;

/// This bucket begins at 131 ms, the bound that is nearest to etcd's 100 ms.
const FIRST_SLOW_BUCKET: usize = 18;

const COUNTED: [(&str, Counted, &str); 11] = [
    (
        "etcd_server_slow_read_indexes_total",
        Counted::SlowReads,
        "The linearizable reads that have waited half a second or more.",
    ),
    (
        "etcd_server_read_indexes_failed_total",
        Counted::FailedReads,
        "The linearizable reads for which an attempt to confirm the leader has failed.",
    ),
    (
        "etcd_debugging_mvcc_events_total",
        Counted::Events,
        "The events that this node has sent to watchers.",
    ),
    (
        "etcd_mvcc_put_total",
        Counted::Puts,
        "The puts of this node's clients, also within transactions.",
    ),
    (
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        Counted::PutBytes,
        "The keys and values of the puts of this node's clients.",
    ),
    (
        "etcd_mvcc_delete_total",
        Counted::Deletes,
        "The deletes of this node's clients, also within transactions.",
    ),
    (
        "etcd_debugging_lease_granted_total",
        Counted::Grants,
        "The leases that were granted to this node's clients.",
    ),
    (
        "etcd_debugging_lease_renewed_total",
        Counted::Renewals,
        "The renewals of leases by this node's clients.",
    ),
    (
        "etcd_debugging_lease_revoked_total",
        Counted::Revocations,
        "The leases that this node's clients have revoked.",
    ),
    (
        "etcd_server_health_success",
        Counted::HealthSuccesses,
        "The requests for /health that have passed.",
    ),
    (
        "etcd_server_health_failures",
        Counted::HealthFailures,
        "The requests for /health that have failed.",
    ),
];

/// Each counts the calls of a method that have succeeded.
const SUCCESSES: [(&str, &str); 3] = [
    ("etcd_mvcc_range_total", "KV/Range"),
    ("etcd_mvcc_txn_total", "KV/Txn"),
    (
        "etcd_server_learner_promote_successes",
        "Cluster/MemberPromote",
    ),
];

/// Each has the times of a method's calls.
const TIMES: [(&str, &str); 4] = [
    ("etcd_server_range_duration_seconds", "KV/Range"),
    ("etcd_mvcc_hash_duration_seconds", "Maintenance/Hash"),
    ("etcd_mvcc_hash_rev_duration_seconds", "Maintenance/HashKV"),
    (
        "etcd_disk_backend_defrag_duration_seconds",
        "Maintenance/Defragment",
    ),
];

/// The values of the label `type` in `etcd_server_request_duration_seconds`, and their methods.
const REQUEST_TYPES: [(&str, &str); 7] = [
    ("Range", "KV/Range"),
    ("Put", "KV/Put"),
    ("DeleteRange", "KV/DeleteRange"),
    ("Txn", "KV/Txn"),
    ("Compaction", "KV/Compact"),
    ("LeaseGrant", "Lease/LeaseGrant"),
    ("LeaseRevoke", "Lease/LeaseRevoke"),
];

/// Each counts the calls of a method that are under way.
const RUNNING: [(&str, &str); 2] = [
    ("etcd_debugging_mvcc_watch_stream_total", "Watch/Watch"),
    ("etcd_disk_defrag_inflight", "Maintenance/Defragment"),
];

pub fn add(database: &Database, page: &mut Page, etcd: &Etcd, status: &NodeStatus) {
    for (name, what, help) in COUNTED {
        page.one(name, help, etcd.count_of(what));
    }
    add_calls(database, page);

    let apply_times = database.node.apply_times();
    let help = "The time to apply a log entry, which holds a batch of writes.";
    page.histogram(
        "etcd_server_apply_duration_seconds",
        help,
        SECONDS,
        apply_times,
    );
    let slow_applies: u64 = apply_times.buckets[FIRST_SLOW_BUCKET..].iter().sum();
    let help = "The log entries that took more than 131 ms to apply.";
    page.one("etcd_server_slow_apply_total", help, slow_applies);
    let help = "The times to live of the leases granted to this node's clients, in seconds.";
    page.histogram(
        "etcd_debugging_lease_ttl_total",
        help,
        COUNTS,
        etcd.granted_ttls(),
    );
    let help = "1 while this node is being seeded.";
    page.gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        help,
        status.seeding.is_some(),
    );
    let help = "The watchers that have not caught up.";
    page.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        help,
        etcd.slow_watchers(),
    );
    let policy = database.access.policy();
    let revision = policy.map_or(f64::NAN, |policy| policy.version().max(1) as f64);
    let help = "The revision of the users and roles.";
    page.one("etcd_debugging_auth_revision", help, revision);
    let (open_files, max_files) = process::files();
    page.one("os_fd_used", "The open files.", open_files);
    page.one("os_fd_limit", "The limit on open files.", max_files);
}

/// Adds the work that only a leader does.
pub fn add_as_leader(page: &mut Page, counts: &LeaderCounts) {
    page.one(
        "etcd_debugging_server_lease_expired_total",
        "The leases that have expired while this node led.",
        counts.expired_leases.load(Relaxed),
    );
    page.one(
        "etcd_debugging_mvcc_db_compaction_last",
        "The time of the last compaction while this node led, in seconds since 1970.",
        counts.compacted_at_seconds.load(Relaxed),
    );
    page.one(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "The changes that were removed from the history while this node led.",
        counts.swept_changes.load(Relaxed),
    );
    page.histogram(
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "The time for which each part of a compaction has held up the writes.",
        COUNTS,
        counts.sweep_millis.read(),
    );
    page.histogram(
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "The time from a compaction until the last of its history is removed.",
        COUNTS,
        counts.compaction_millis.read(),
    );
}

fn add_calls(database: &Database, page: &mut Page) {
    for (name, method) in SUCCESSES {
        let count = figures_of(database, method).codes()[Code::Ok as usize];
        page.one(name, &format!("The successful calls of {method}."), count);
    }
    for (name, method) in TIMES {
        let times = figures_of(database, method).times.read();
        page.histogram(
            name,
            &format!("The time to answer {method}."),
            SECONDS,
            times,
        );
    }
    let request_times = REQUEST_TYPES.map(|(kind, method)| {
        let times = figures_of(database, method).times.read();
        (labels(&[("type", kind)]), times)
    });
    page.histograms(
        "etcd_server_request_duration_seconds",
        "The time to answer a call that reads or changes keys or leases.",
        SECONDS,
        request_times,
    );
    for (name, method) in RUNNING {
        let figures = figures_of(database, method);
        let ended: u64 = figures.codes().iter().sum();
        let running = figures.begun().saturating_sub(ended);
        page.gauge(name, &format!("The open calls of {method}."), running);
    }

    let begun = [("unary", false), ("stream", true)].map(|(kind, is_stream)| {
        let calls = database.calls.all();
        let of_kind =
            calls.filter(|(call, _)| call.need == Need::Foreign && call.is_stream == is_stream);
        let count: u64 = of_kind.map(|(_, figures)| figures.begun()).sum();
        (
            labels(&[("client_api_version", "unknown"), ("type", kind)]),
            count,
        )
    });
    let help = "The calls of etcd's API that have begun.";
    page.each("etcd_server_client_requests_total", help, begun);
}

fn figures_of<'a>(database: &'a Database, method: &str) -> &'a Figures {
    let path = format!("/etcdserverpb.{method}");
    let call = database.calls.table.iter().find(|call| call.path == path);
    database.calls.of(call.expect("the method is declared"))
}
