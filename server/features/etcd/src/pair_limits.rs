//! The pairs of etcd that are too long for Calamus.

use calamus_etcd::key_fits;
use calamus_host::failure::Failure;
use calamus_proto::etcd::mvccpb::KeyValue;

use crate::flags::MAX_REQUEST_KIB;

/// The largest request that a node can be set to take.
const MAX_VALUE_BYTES: usize = (MAX_REQUEST_KIB as usize) << 10;

pub fn is_too_long(kv: &KeyValue) -> bool {
    !key_fits(&kv.key) || kv.value.len() > MAX_VALUE_BYTES
}

/// The refusal of a pair that [`is_too_long`].
pub fn too_long(pair: &KeyValue) -> Failure {
    let KeyValue {
        key,
        value,
        mod_revision,
        ..
    } = pair;
    let (part, bytes, which) = if key_fits(key) {
        ("value", value.len(), "with values above 4,000 KiB")
    } else {
        (
            "key",
            key.len(),
            "above 2,032 bytes (a zero byte counts twice)",
        )
    };
    let start = key[..key.len().min(80)].escape_ascii();
    let why = format!("the {part} at \"{start}...\" of revision {mod_revision} has {bytes} bytes");
    let next = format!(
        "in etcd, delete all keys {which}, write any other key, run `etcdctl compact \
             --physical` at the new revision, and take a new snapshot"
    );
    Failure::new(
        format!("the snapshot has a {part} that is too long"),
        why,
        next,
    )
}
