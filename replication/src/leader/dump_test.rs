use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{CreateTree, Operation};

use super::dump::Dump;
use super::load::MAX_TREES;
use super::rig::Rig;
use crate::error::{TxnError, reason};
use crate::layer::{Layers, StateKinds};
use crate::test_requests::{op, txn};

fn create(number: usize) -> Operation {
    let tree = format!("t{number:05}");
    op(Kind::CreateTree(CreateTree { tree }))
}

#[test]
fn a_database_with_more_trees_than_a_load_takes_is_not_dumped() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    let kinds = StateKinds::default();
    rig.txn(&txn((0..MAX_TREES).map(create).collect())).unwrap();
    let dump = Dump::begin(rig.read(), &kinds).unwrap();
    assert_eq!(dump.manifest().trees.len(), MAX_TREES);

    rig.txn(&txn(vec![create(MAX_TREES)])).unwrap();
    let Err(error) = Dump::begin(rig.read(), &kinds) else {
        panic!("no database could load this dump");
    };
    let error = TxnError::from(error);
    assert_eq!(error.reason, reason::LIMIT_REACHED);
    assert!(error.message.contains("calamus backup full"), "{error}");
}
