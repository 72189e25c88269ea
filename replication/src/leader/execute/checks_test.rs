use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::read_check::Keys;
use calamus_proto::v1::{Entry, ReadCheck};

use super::digest_of;
use crate::error::reason;
use crate::layer::Layers;
use crate::leader::rig::Rig;
use crate::test_requests::{bytes, delete, op, put, txn};

/// A deleted key has no version that could show the change.
#[test]
fn a_key_that_was_read_and_then_deleted_is_a_conflict() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    rig.txn(&txn(vec![put("t", "k", "v")])).unwrap();
    let version = rig.read().txn_id().0;
    let mut check = ReadCheck::default();
    check.tree = "t".to_owned();
    check.keys = Some(Keys::Key(bytes("k")));
    check.txn_id = version;
    check.digest = digest_of(&[Entry {
        key: bytes("k"),
        value: bytes("v"),
        version,
    }]);
    let check = op(Extension::Unchanged(check).into());
    rig.txn(&txn(vec![check.clone(), delete("t", "k")]))
        .unwrap();

    let request = txn(vec![check, put("t", "other", "v")]);
    let error = rig.txn(&request).unwrap_err();
    assert_eq!(error.reason, reason::CONFLICT);
    assert!(error.message.contains("changed the key \"k\""), "{error}");
    assert!(rig.read().get("t", b"other").unwrap().is_none());
}
