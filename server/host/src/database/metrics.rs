//! The host's catalogue of metrics. Their names are released like flags: add, but never rename.
//!
//! - Every series exists from the start, on leaders and followers alike, so that no rate or alert
//!   loses its input.
//! - Labels hold only members, backup targets and fixed words. None comes from users' data.

use std::time::UNIX_EPOCH;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use calamus_engine::replica::{EngineStatus, SpaceLevel};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_proto::v1::{NodeStatus, Position, Role, security};

use super::Database;
use crate::metrics::calls::CallResult;
use crate::metrics::exposition::{BYTES, COUNTS, Format, Page, SECONDS, labels, unix};
use crate::metrics::process;

/// Adds metrics without labels. Each entry is `NAME = value, HELP;`.
macro_rules! metrics {
    ($page:ident; $($name:literal = $value:expr, $help:literal;)*) => {
        $($page.one($name, $help, $value);)*
    };
}

impl Database {
    /// May wait for the disk: call it through [`Self::inspect`].
    pub fn metrics(&self, format: Format) -> String {
        let mut page = Page::new(format);
        let status = self.node.status();
        let engine = self.node.engine().status();

        self.node_metrics(&mut page, &status);
        self.log_metrics(&mut page, &status);
        self.write_metrics(&mut page);
        self.forwarding_metrics(&mut page);
        let disk_bytes = process::file_system_bytes(&self.config.dir);
        storage_metrics(&mut page, &status, &engine, disk_bytes);
        repair_metrics(&mut page, &status);

        self.client_metrics(&mut page);
        if let Some(memory) = &self.host.memory {
            memory.add_metrics(&mut page);
        }
        self.process_metrics(&mut page);
        for report in self.reports() {
            report.add_metrics(self, &mut page);
        }
        page.finish()
    }

    fn node_metrics(&self, page: &mut Page, status: &NodeStatus) {
        let identity = [
            ("node", &*status.name),
            ("cluster_id", &status.cluster_id),
            ("version", &status.version),
        ];
        page.each(
            "calamus_node_info",
            "The node's name, cluster and version. Always 1.",
            [(labels(&identity), true)],
        );
        let members = self.node.members();
        let security = self.access.status();
        let renew_by = self.access.first_to_renew().map(|first| first.renew_by());
        let since_epoch = renew_by.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let renew_by_seconds = since_epoch.unwrap_or_default().as_secs();
        metrics! { page;
            "calamus_ready" = self.not_ready.lock().is_none(),
                "1 if the node reaches a quorum and its copies count, as /readyz reports.";
            "calamus_working" = status.working(),
                "1 if the node can append, and so counts towards a quorum.";
            "calamus_stopped" = self.node.has_failed(),
                "1 if a failure, such as that of a sync, has stopped the consensus here.";
            "calamus_frozen" = status.frozen,
                "1 if an operator or a shutdown has frozen this node's writes.";
            "calamus_is_leader" = status.role() == Role::Leader,
                "1 if this node leads.";
            "calamus_has_leader" = !status.leader.is_empty(),
                "1 if this node knows a leader.";
            "calamus_is_voter" = status.voter,
                "1 if this node votes.";
            "calamus_members" = members.len(),
                "The members of the cluster.";
            "calamus_voters" = members.iter().filter(|member| member.voter).count(),
                "The members that vote.";
            "calamus_term" = status.term,
                "The Raft term. Each election raises it.";
            "calamus_leader_changes_total" = self.leaders_seen.load(Relaxed).saturating_sub(1),
                "The leaders that this node has seen after its first.";
            "calamus_elections_won_total" = self.elections_won.load(Relaxed),
                "The terms that this node has led.";
            "calamus_leader_suspicions_total" = self.node.leader_suspicions(),
                "The times that this node has suspected its leader of being frozen, cut off or deaf.";
            "calamus_leader_silence_limit_seconds" = self.node.leader_silence_limit().as_secs_f64(),
                "The silence after which this node would suspect its leader.";
            "calamus_clock_timestamp_seconds" = unix(status.clock_micros()),
                "The node's wall clock.";
            "calamus_tls_required" = security.tls() == security::Tls::Required,
                "1 if the node refuses calls without TLS.";
            "calamus_access_control" = security.access_control,
                "1 if access control is on.";
            "calamus_exposed" = security.exposed,
                "1 if the node listens beyond loopback, and takes calls without TLS.";
            "calamus_certificate_expiry_timestamp_seconds" = security.expires_at(),
                "When the first of the node's certificates expires; 0 without TLS.";
            "calamus_certificate_renewal_timestamp_seconds" = renew_by_seconds,
                "When the first of them should have been renewed; 0 without TLS.";
        }
    }

    fn log_metrics(&self, page: &mut Page, status: &NodeStatus) {
        let positions = [
            ("last", status.last_log),
            ("durable", status.durable),
            ("committed", status.committed),
            ("applied", status.applied),
            ("checkpointed", status.checkpointed),
            ("purged", status.purged),
        ];
        let index = |(name, at): (&str, Option<Position>)| {
            (labels(&[("position", name)]), at.unwrap_or_default().index)
        };
        page.each(
            "calamus_log_index",
            "The positions in this node's log.",
            positions.map(index),
        );
        page.one(
            "calamus_applied_txn",
            "The id of the newest applied transaction. Ids have no gaps.",
            status.applied_txn,
        );
        page.histogram(
            "calamus_apply_duration_seconds",
            "The time to apply a frame.",
            SECONDS,
            self.node.apply_times(),
        );

        let lags = self.node.peer_lags();
        let peers = || lags.iter().map(|lag| (labels(&[("peer", &lag.name)]), lag));
        let help = "1 if this node leads, and the peer answers it.";
        page.each(
            "calamus_peer_up",
            help,
            peers().map(|(peer, lag)| (peer, lag.answers)),
        );
        let help = "The entries that the peer has not acknowledged; 0 unless this node leads.";
        page.each(
            "calamus_peer_lag_entries",
            help,
            peers().map(|(peer, lag)| (peer, lag.entries)),
        );
        let help = "The size of the entries that the peer has not acknowledged.";
        page.each(
            "calamus_peer_lag_bytes",
            help,
            peers().map(|(peer, lag)| (peer, lag.bytes)),
        );
        let help = "The age of the oldest entry that the peer has not acknowledged, up to an hour \
                    of writes.";
        page.each(
            "calamus_peer_lag_seconds",
            help,
            peers().map(|(peer, lag)| (peer, lag.age)),
        );
        let help =
            "The time from sending frames to the peer until it has synced and acknowledged them.";
        let round_trips = peers().map(|(peer, lag)| (peer, lag.round_trips));
        page.histograms(
            "calamus_peer_append_duration_seconds",
            help,
            SECONDS,
            round_trips,
        );
    }

    fn write_metrics(&self, page: &mut Page) {
        let merger = self.node.merger_stats();
        let batches = self.node.batch_times();
        metrics! { page;
            "calamus_commits_total" = merger.committed,
                "The transactions that this node has committed as leader.";
            "calamus_unchanged_txns_total" = merger.answered_without_entry,
                "The transactions that changed nothing, and so cost no entry.";
            "calamus_txns_refused_for_space_total" = merger.refused_for_space,
                "The transactions that were refused because disks are short of space.";
            "calamus_waiting_txns" = merger.queued,
                "The transactions that wait for a batch.";
            "calamus_held_answers" = merger.held,
                "The answers of unchanged transactions that wait for a quorum round.";
            "calamus_remembered_answers" = merger.remembered,
                "The answers that the leader keeps in memory for retries in sessions.";
            "calamus_confirm_rounds_total" = merger.confirm_rounds,
                "The quorum rounds for unchanged transactions.";
            "calamus_batches_total" = merger.batches,
                "The batches that this node has proposed.";
            "calamus_proposed_bytes_total" = merger.record_bytes,
                "The size of the records that this node has proposed.";
            "calamus_batches_in_flight" = merger.in_flight,
                "The batches that have no outcome yet.";
            "calamus_broken_chains_total" = merger.broken_chains,
                "How often the leader dropped its staged batches.";
            "calamus_sessions_expired_total" = merger.expired_sessions,
                "The sessions that this node has expired as leader.";
        }

        let lost = [
            ("refused", merger.refused_batches),
            ("void", merger.void_batches),
            ("unknown", merger.unknown_batches),
        ];
        let lost = lost.map(|(outcome, count)| (labels(&[("outcome", outcome)]), count));
        page.each(
            "calamus_batches_failed_total",
            "The batches that were not applied as proposed.",
            lost,
        );
        page.histogram(
            "calamus_batch_txns",
            "The transactions in a batch.",
            COUNTS,
            batches.txns.read(),
        );
        page.histogram(
            "calamus_batch_size_bytes",
            "The size of a batch's record.",
            BYTES,
            batches.bytes.read(),
        );

        let parts = [
            ("waited", &batches.waited),
            ("ran", &batches.ran),
            ("replicated", &batches.replicated),
        ];
        let parts = parts.map(|(part, times)| (labels(&[("part", part)]), times.read()));
        let help = "How long a batch's oldest transaction waited, the batch ran, and a quorum took \
                    to commit it.";
        page.histograms("calamus_batch_duration_seconds", help, SECONDS, parts);
    }

    fn forwarding_metrics(&self, page: &mut Page) {
        let forwarded = self.node.forwarding_stats();
        let ways = [
            ("stream", forwarded.on_streams),
            ("call", forwarded.single_calls),
        ];
        page.each(
            "calamus_forwarded_txns_total",
            "The transactions that this node has forwarded to a leader, on a stream or as single calls.",
            ways.map(|(way, count)| (labels(&[("way", way)]), count)),
        );
        page.one(
            "calamus_forward_messages_total",
            "The messages that this node has sent on its streams of forwarded transactions.",
            forwarded.stream_messages,
        );
    }

    fn client_metrics(&self, page: &mut Page) {
        metrics! { page;
            "calamus_connections" = (self.host.count_connections)(),
                "The open connections of clients and peers.";
            "calamus_sessions" = self.node.count_sessions().map_or(f64::NAN, |count| count as f64),
                "The open sessions of the cluster.";
            "calamus_watchers" = self.count_watchers(),
                "The watches that this node serves, including etcd's watchers.";
        }

        let methods: Vec<_> = self
            .calls
            .all()
            .map(|(call, figures)| (call.label(), call, figures))
            .collect();
        let method = |name: &str| labels(&[("method", name)]);
        let endings = methods.iter().flat_map(|(name, _, figures)| {
            let series = |result| format!("method=\"{name}\",result=\"{result}\"");
            CallResult::LABELS
                .map(series)
                .into_iter()
                .zip(figures.results())
        });
        page.each(
            "calamus_calls_total",
            "The gRPC calls that have ended, including those inside a TxnStream.",
            endings,
        );

        let running = methods
            .iter()
            .map(|(name, ..)| method(name))
            .zip(self.calls.count_running());
        page.each(
            "calamus_calls_running",
            "The gRPC calls and streams that have not ended.",
            running,
        );

        let unary = methods.iter().filter(|(_, call, _)| !call.is_stream);
        let times = unary.map(|(name, _, figures)| (method(name), figures.times.read()));
        page.histograms(
            "calamus_call_duration_seconds",
            "The time to answer a gRPC call.",
            SECONDS,
            times,
        );
    }

    fn process_metrics(&self, page: &mut Page) {
        let [resident, anonymous] = process::memory();
        let (open_files, max_files) = process::files();
        metrics! { page;
            "process_cpu_seconds_total" = process::cpu_time(),
                "The user and system time of the process.";
            "process_start_time_seconds" = unix(self.began_micros),
                "When the node started.";
            "process_resident_memory_bytes" = resident,
                "Resident memory, including the mapped data file.";
            "calamus_anonymous_memory_bytes" = anonymous,
                "Resident memory that the kernel cannot drop.";
            "process_open_fds" = open_files,
                "The open files and sockets.";
            "process_max_fds" = max_files,
                "The limit of open files and sockets.";
        }
    }
}

fn storage_metrics(
    page: &mut Page,
    status: &NodeStatus,
    engine: &EngineStatus,
    disk_bytes: Option<u64>,
) {
    let space = &engine.space;
    let oldest = engine.oldest_reader.as_ref();
    let levels = [
        SpaceLevel::NoGrowth,
        SpaceLevel::DeletesOnly,
        SpaceLevel::Full,
    ];
    metrics! { page;
        "calamus_data_bytes" = status.page_count * PAGE_BYTES as u64,
            "The length of the data file.";
        "calamus_data_free_bytes" = status.free_pages * PAGE_BYTES as u64,
            "The free pages in the data file.";
        "calamus_generation" = engine.generation.0,
            "The generation in use. Each seeding begins a new one.";
        "calamus_journal_bytes" = engine.journal_bytes,
            "The journal that is kept on disk.";
        "calamus_journal_written_bytes_total" = engine.journal_bytes_written,
            "The bytes written to the journal.";
        "calamus_journal_queued_bytes" = engine.queued_bytes,
            "The frames that are not durable yet.";
        "calamus_journal_pending_seconds" = engine.pending_sync_age.unwrap_or_default(),
            "How long the oldest unfinished write of the journal has waited.";
        "calamus_checkpoints_total" = engine.checkpoints,
            "The finished checkpoints.";
        "calamus_checkpoint_lag_bytes" = engine.checkpoint_lag_bytes,
            "The journal since the last checkpoint, which a start replays.";
        "calamus_page_versions_bytes" = engine.version_bytes,
            "The memory of page versions. A checkpoint frees it.";
        "calamus_page_cache_bytes" = engine.cached_bytes,
            "The unchanged pages in the page cache.";
        "calamus_page_reads_total" = engine.page_reads,
            "The pages that were not in memory, and were read from the data file.";
        "calamus_snapshots" = engine.readers,
            "The open snapshots.";
        "calamus_oldest_snapshot_age_seconds" = oldest.map_or(Duration::ZERO, |reader| reader.age),
            "The age of the oldest snapshot. No checkpoint passes it.";
        "calamus_tree_mutations_total" = engine.tree_mutations,
            "The changes that this node has executed. A follower executes none.";
        "calamus_void_records_total" = engine.void_records,
            "The records that were skipped, because they did not build on the applied state.";
        "calamus_disk_size_bytes" = disk_bytes.map_or(f64::NAN, |size| size as f64),
            "The size of the node's file system.";
        "calamus_disk_free_bytes" = space.free_bytes.map_or(f64::NAN, |free| free as f64),
            "The free space on the node's file system.";
        "calamus_disk_reserve_bytes" = space.reserve_bytes,
            "The space that the node has set aside.";
        "calamus_disk_needed_bytes" = space.needed_bytes,
            "The space that accepted writes may still need.";
        "calamus_disk_space_level" = levels.iter().filter(|level| space.level >= **level).count(),
            "0 is normal, 1 admits no growth, 2 only deletes, 3 is full.";
    }
    let help = "The time to write and sync a group of frames.";
    page.histogram(
        "calamus_journal_sync_duration_seconds",
        help,
        SECONDS,
        engine.sync_times,
    );
}

fn repair_metrics(page: &mut Page, status: &NodeStatus) {
    let seeding = status.seeding.clone().unwrap_or_default();
    metrics! { page;
        "calamus_damaged_parts" = status.damaged,
            "The damaged pages and frames that are not repaired yet.";
        "calamus_damage_found_total" = status.damage_found,
            "The damaged parts that were found.";
        "calamus_damage_repaired_total" = status.damage_repaired,
            "The damaged parts that were repaired.";
        "calamus_scrub_passes_total" = status.scrub_passes,
            "The complete passes of the scrub.";
        "calamus_scrub_done_bytes" = status.scrub_done_bytes,
            "The progress of the scrub's current pass.";
        "calamus_scrub_size_bytes" = status.scrub_total_bytes,
            "The size of the scrub's current pass.";
        "calamus_scrub_pass_seconds" = status.scrub_pass_seconds,
            "The time within which the scrub finds damage; 0 if it is off.";
        "calamus_scrub_finished_timestamp_seconds" = status.scrub_finished_at(),
            "When the last pass of the scrub ended; 0 before the first.";
        "calamus_seeding" = status.seeding.is_some(),
            "1 while this node is being seeded.";
        "calamus_seeding_received_bytes" = seeding.received_bytes,
            "The progress of this node's seeding.";
        "calamus_seeding_size_bytes" = seeding.total_bytes,
            "The size of the data file that this node is seeded from.";
        "calamus_seedings_begun_total" = status.seedings_begun,
            "How often this node's seeding began at the first page.";
        "calamus_seedings_resumed_total" = status.seedings_resumed,
            "How often this node's seeding resumed.";
        "calamus_seedings_served_total" = status.seedings_served,
            "The seeding streams that this node has begun to send.";
    }
}
