//! A receiver accepts only an intact manifest.

use calamus_disk::ids::DatabaseId;
use xxhash_rust::xxh3::xxh3_64;

use super::{SeedError, SeedManifest};
use crate::store::AppliedState;

#[test]
fn a_short_or_changed_manifest_is_rejected_with_the_reason() {
    let manifest = SeedManifest {
        database_id: DatabaseId(9),
        page_count: 3,
        checkpoint: AppliedState::default(),
    };
    let good = manifest.encode().to_vec();
    assert_eq!(SeedManifest::decode(&good).unwrap(), manifest);

    let with_checksum = |body: &[u8]| [body, &xxh3_64(body).to_le_bytes()].concat();
    let mut other_page_count = good.clone();
    other_page_count[24] ^= 1;
    for (bytes, reason) in [
        (good[..7].to_vec(), "it is truncated"),
        (other_page_count, "it does not match its checksum"),
        (with_checksum(&good[..31]), "too short"),
    ] {
        let error = SeedManifest::decode(&bytes).unwrap_err();
        assert!(
            matches!(&error, SeedError::Stream(what) if what.ends_with(reason)),
            "{error}"
        );
    }
}
