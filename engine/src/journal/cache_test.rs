use bytes::Bytes;
use calamus_disk::ids::LogId;

use super::*;
use crate::journal::format::{FrameKind, Payload};

fn cache_of(indexes: std::ops::Range<u64>, bound_bytes: usize) -> Cache {
    let mut cache = Cache::new(bound_bytes);
    for index in indexes {
        cache.push(Frame::encode(
            FrameKind::Blank,
            LogId::new(1, index),
            None,
            0,
            Payload::new(Bytes::new()),
        ));
    }
    cache
}

#[test]
fn evicts_the_oldest_durable_frames_only() {
    let mut cache = cache_of(5..10, 72 * 2);
    cache.evict(None);
    assert_eq!(cache.first_index(), Some(LogIndex(5)));
    cache.evict(Some(LogIndex(6)));
    assert_eq!(cache.first_index(), Some(LogIndex(7)));
    cache.evict(Some(LogIndex(9)));
    assert_eq!(cache.first_index(), Some(LogIndex(8)));
    assert_eq!(cache.get(LogIndex(7)), None);
    assert_eq!(
        cache.get(LogIndex(9)).map(Frame::log_id),
        Some(LogId::new(1, 9))
    );
    assert_eq!(cache.bytes, 144);
}

#[test]
fn cache_follows_truncation_and_purge() {
    let mut cache = cache_of(5..10, 1 << 20);
    cache.truncate_from(LogIndex(8));
    cache.drop_below(LogIndex(6));
    assert_eq!((cache.first_index(), cache.bytes), (Some(LogIndex(6)), 144));
    cache.truncate_from(LogIndex(0));
    assert_eq!((cache.first_index(), cache.bytes), (None, 0));
}
