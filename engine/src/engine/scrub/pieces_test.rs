//! The scrub reads a megabyte at a time, and skips nothing where two pieces meet.

use std::path::Path;

use calamus_disk::ids::{LogIndex, PageNumber};

use crate::engine::sim_rig_test::{SimNode, add_blanks, put, small_options};
use crate::store::damage::DamagedPart;
use crate::store::offset_of;

const FRAMES: u8 = 8;
const SEGMENT_BYTES: u64 = 4 << 20;

#[test]
fn damage_is_found_on_both_sides_of_each_boundary() {
    let mut options = small_options();
    options.journal.segment_bytes = SEGMENT_BYTES;
    options.journal.first_segment_bytes = SEGMENT_BYTES;
    options.journal.cache_bytes = 0;
    let node = SimNode::create(options);
    let frames: Vec<_> = (0..FRAMES)
        .map(|key| put(&node.engine, key, 300_000))
        .collect();
    add_blanks(&node.engine, 1);
    node.engine.checkpoint().unwrap();

    let mut expected = Vec::new();
    let last = node.engine.status().page_count as u32 - 1;
    for page in [127, 128, 255, 256, last].map(PageNumber) {
        let offset = offset_of(page) + 3_000;
        node.sim.flip_bit(Path::new("/db/g1/data"), offset, 0);
        expected.push(DamagedPart::Page(page));
    }
    let segment = Path::new("/db/g1/journal/00000000000000000001.seg");
    let store = node.engine.core.store();
    for (index, frame) in (0..).zip(&frames) {
        let position = store.journal.position(LogIndex(index)).unwrap();
        let offset = position.0 % SEGMENT_BYTES + 1_000;
        node.sim.flip_bit(segment, offset, 0);
        expected.push(DamagedPart::Frame(frame.log_id()));
    }

    node.engine.scrub_now().unwrap();
    let found = store.data.register().list();
    for part in expected {
        assert!(found.iter().any(|damage| damage.part == part), "{part:?}");
    }
}
