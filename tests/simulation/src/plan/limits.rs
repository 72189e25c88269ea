//! The limits that a seed lowers, so that work is divided into many parts.
//!
//! Each limit is lowered in half of the seeds. So both sides of it meet both sides of every other.

use std::collections::BTreeMap;

use calamus_replication::NodeConfig;

use super::one_of;

const KIB: usize = 1 << 10;

/// The name of each limit, and its lowered values. The product asks `calamus_engine::limits` for those
/// that [`Lowered::apply`] does not set.
const LIMITS: &[(&str, &[usize])] = &[
    ("checkpoint.pages_per_sync", &[8, 32]),
    ("etcd.cache_bytes", &[KIB, 8 * KIB]),
    ("etcd.delete_bytes", &[2 * KIB, 8 * KIB]),
    ("etcd.delete_keys", &[1, 2, 5]),
    ("etcd.fragment_bytes", &[KIB, 4 * KIB]),
    ("etcd.hub_bytes", &[256, KIB, 4 * KIB]),
    ("etcd.mailbox_bytes", &[KIB, 16 * KIB]),
    ("etcd.page_bytes", &[KIB, 8 * KIB]),
    ("etcd.pass_bytes", &[KIB, 16 * KIB]),
    ("etcd.range_bytes", &[KIB, 4 * KIB]),
    ("etcd.references", &[2, 8]),
    ("etcd.response_bytes", &[KIB, 8 * KIB]),
    ("etcd.short_bytes", &[2 * KIB, 16 * KIB]),
    ("etcd.swept_pages", &[1, 2]),
    ("etcd.window_bytes", &[KIB, 4 * KIB]),
    ("expiry.keys", &[1, 2]),
    ("feed.mark_bytes", &[KIB, 32 * KIB]),
    ("feed.survey_frames", &[3, 32]),
    ("forward.answer_bytes", &[1, 256]),
    ("forward.large_bytes", &[256, 4 * KIB]),
    ("forward.message_writes", &[1, 2]),
    ("forward.part_bytes", &[128, KIB]),
    ("index.run_bytes", &[2 * KIB, 8 * KIB]),
    ("index.step_documents", &[2, 6]),
    ("index.step_entries", &[2, 6]),
    ("leases.adopted", &[1]),
    ("leases.marks", &[1]),
    ("merger.batch_bytes", &[512, 4 * KIB]),
    ("merger.held_result_bytes", &[KIB, 16 * KIB]),
    ("merger.pipeline_batches", &[1, 2, 3]),
    ("merger.pipeline_bytes", &[8 * KIB, 64 * KIB]),
    ("merger.queue_bytes", &[16 * KIB, 64 * KIB]),
    ("raft.read_bytes", &[4 * KIB, 32 * KIB]),
    ("raft.unacknowledged_bytes", &[32 * KIB, 128 * KIB]),
    ("recovery.images", &[1, 8]),
    ("recovery.read_bytes", &[KIB, 32 * KIB]),
    ("seeding.chunk_bytes", &[16 * KIB, 64 * KIB]),
    ("sessions.drop_every", &[1, 2]),
    ("sessions.remembered", &[1, 4]),
    ("sessions.stored_bytes", &[KIB, 8 * KIB]),
    ("watch.batch_bytes", &[64, 256]),
    ("watch.list_bytes", &[1, 256]),
    ("watch.read_bytes", &[1, 8 * KIB]),
    ("watch.tip_bytes", &[KIB, 64 * KIB]),
];

/// The lowered limits of a run, by name. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Lowered(BTreeMap<&'static str, usize>);

impl Lowered {
    pub fn draw() -> Lowered {
        let mut lowered = BTreeMap::new();
        for (name, values) in LIMITS {
            if rand::random() {
                lowered.insert(*name, one_of(values));
            }
        }
        Lowered(lowered)
    }

    /// Lowers one limit to at most `most`.
    pub fn lower(&mut self, name: &'static str, most: usize) {
        let value = self.get(name, most);
        self.0.insert(name, value);
    }

    /// The value of a limit in this run. Panics if its name is not listed.
    pub fn get(&self, name: &str, usual: usize) -> usize {
        if let Some(lowered) = self.0.get(name) {
            return usual.min(*lowered);
        }
        let found = LIMITS.binary_search_by_key(&name, |(listed, _)| listed);
        assert!(found.is_ok(), "the sorted list of limits lacks {name}");
        usual
    }

    /// Sets the limits that are options of the consensus.
    pub fn apply(&self, options: &mut NodeConfig) {
        let set = |name, value: &mut usize| *value = self.get(name, *value);
        set(
            "raft.unacknowledged_bytes",
            &mut options.unacknowledged_bytes,
        );
        let merger = &mut options.merger;
        set("merger.batch_bytes", &mut merger.batch_bytes);
        set("merger.held_result_bytes", &mut merger.held_result_bytes);
        set("merger.pipeline_batches", &mut merger.pipeline_batches);
        set("merger.pipeline_bytes", &mut merger.pipeline_bytes);
        set("merger.queue_bytes", &mut merger.queue_bytes);
        set("sessions.drop_every", &mut merger.sessions.drop_every);
        set("sessions.remembered", &mut merger.sessions.remembered);
        set("sessions.stored_bytes", &mut merger.sessions.stored_bytes);
    }
}
