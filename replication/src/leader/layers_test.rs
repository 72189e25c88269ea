//! Layers that cannot start, fail in their chores or hooks, or use up the work of a transaction.

use std::ops::Bound::Unbounded;
use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{LayerOperation, Operation, Put, PutExpiring, PutLeased, RenameTree};
use prost::Message;
use tempfile::TempDir;

use super::execute::MAX_READ_STEPS;
use super::leases::{self, Leases, Stored};
use super::rig::Rig;
use crate::error::{Outcome, reason};
use crate::layer::{Hook, Layer, LayerError, LayerTxn, Layers, State, TreeChange};
use crate::test_log::Warnings;
use crate::test_requests::{bytes, delete, op, put, scan, txn};

/// Copies the keys of the tree `t` to its own. Its chore moves the key `due` of `chores` to `done`.
struct Mirror;

impl Layer for Mirror {
    const NAME: &str = "mirror";
    const HOOK: Option<Hook> = Some(mirror_change);
    type Request = String;
    /// Whether the request had a thread of its own.
    type Response = bool;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: String) -> Result<bool, LayerError> {
        match request.as_str() {
            "index" => {
                txn.create_tree("t")?;
                txn.set_index_count("t", 1)?;
            }
            "clear" => {
                txn.delete_range("t", Unbounded, Unbounded)?;
            }
            "chore" => {
                txn.delete("chores", b"due")?;
                txn.put("chores", b"done", b"")?;
            }
            steps => txn.count_query_steps(steps.parse().unwrap()),
        }
        Ok(txn.may_take_long().is_ok())
    }

    fn chores(&mut self, state: &ReadTxn, _: Duration) -> Result<Vec<String>, LayerError> {
        match State::value(state, "chores", b"due")?.as_deref() {
            None => Ok(Vec::new()),
            Some(b"now") => Ok(vec!["chore".to_owned()]),
            Some(_) => Err(LayerError::unreadable("chores", "it is no time")),
        }
    }
}

fn mirror_change(
    txn: &mut LayerTxn<'_>,
    _: &str,
    change: TreeChange<'_>,
) -> Result<(), LayerError> {
    let TreeChange::Key { key, new, .. } = change else {
        return Ok(());
    };
    let Some(value) = new else {
        txn.delete("$mirror", key)?;
        return Ok(());
    };
    txn.put("$mirror", key, value)?;
    assert_ne!(value, b"panic", "a planted fault");
    Ok(())
}

fn layers() -> Layers {
    Layers::default().with(Mirror)
}

fn rig() -> (Rig, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    (Rig::new(directory.path(), layers()), directory)
}

fn ask(rig: &mut Rig, request: &str) -> bool {
    rig.call::<Mirror>(&request.to_owned()).unwrap()
}

fn has(rig: &Rig, tree: &str, key: &str) -> bool {
    rig.read().get(tree, key.as_bytes()).unwrap().is_some()
}

fn spend(steps: u64) -> Operation {
    op(Kind::Layer(LayerOperation {
        layer: Mirror::NAME.to_owned(),
        request: steps.to_string().encode_to_vec().into(),
    }))
}

fn put_of_k() -> Option<Put> {
    Some(Put {
        tree: "t".to_owned(),
        key: bytes("k"),
        ..Put::default()
    })
}

#[test]
fn a_layer_that_cannot_start_refuses_its_requests_until_its_state_is_repaired() {
    let (mut rig, _directory) = rig();
    let warnings = Warnings::collect();
    let mut expiring = PutExpiring::default();
    expiring.put = put_of_k();
    expiring.ttl_ms = 10_000;
    let request = txn(vec![op(Extension::PutExpiring(expiring).into())]);
    rig.txn(&txn(vec![put("$leases.expiry", "time", "short")]))
        .unwrap();
    rig.change_leader(layers());
    rig.chores();
    warnings.assert_once("the tree $leases.expiry cannot be read: a number has 8 bytes");

    let error = rig.txn(&request).unwrap_err();
    assert_eq!(error.outcome, Outcome::NotCommitted);
    assert_eq!((error.reason, error.retryable), (reason::RECOVERING, true));
    assert!(error.message.contains("has not started"), "{error}");
    assert!(!has(&rig, "t", "k"));
    ask(&mut rig, "0");

    rig.txn(&txn(vec![delete("$leases.expiry", "time")]))
        .unwrap();
    rig.chores();
    rig.txn(&request).unwrap();
    assert!(has(&rig, "t", "k"));
}

#[test]
fn a_failed_search_for_chores_is_logged_once_and_tried_again() {
    let (mut rig, _directory) = rig();
    let warnings = Warnings::collect();
    rig.txn(&txn(vec![put("chores", "due", "?")])).unwrap();
    for _ in 0..3 {
        assert!(!rig.chores());
    }
    warnings.assert_once("a layer cannot do its own work");
    warnings.assert_once("it is no time");

    rig.txn(&txn(vec![put("chores", "due", "now")])).unwrap();
    rig.chores();
    assert!(has(&rig, "chores", "done"));
}

#[test]
fn a_panic_in_a_hook_undoes_the_write_and_its_index() {
    let (mut rig, _directory) = rig();
    ask(&mut rig, "index");
    let request = txn(vec![put("t", "a", "fine"), put("t", "b", "panic")]);
    let error = rig.txn(&request).unwrap_err();
    assert_eq!(error.reason, reason::LAYER_PANICKED);
    assert!(error.message.contains("mirror panicked"), "{error}");
    for key in ["a", "b"] {
        assert!(!has(&rig, "t", key) && !has(&rig, "$mirror", key));
    }

    rig.txn(&txn(vec![put("t", "b", "fine")])).unwrap();
    assert!(has(&rig, "$mirror", "b"));
}

#[test]
fn a_range_delete_needs_a_thread_of_its_own_only_in_an_indexed_tree() {
    let (mut rig, _directory) = rig();
    let fill = txn(vec![put("t", "k", "v")]);
    rig.txn(&fill).unwrap();
    assert!(!ask(&mut rig, "clear"));

    ask(&mut rig, "index");
    rig.txn(&fill).unwrap();
    assert!(ask(&mut rig, "clear"));
    assert!(!has(&rig, "t", "k") && !has(&rig, "$mirror", "k"));
}

#[test]
fn a_scan_shares_the_limit_of_work_with_the_queries_of_its_transaction() {
    let (mut rig, _directory) = rig();
    let after = |steps| {
        let scan = scan("t", None, 10, false);
        txn(vec![put("t", "k", "v"), spend(steps), scan])
    };
    let error = rig.txn(&after(MAX_READ_STEPS)).unwrap_err();
    assert_eq!(error.reason, reason::TXN_TOO_LARGE);
    assert!(error.message.contains("too much work"), "{error}");
    assert!(!has(&rig, "t", "k"));

    rig.txn(&after(MAX_READ_STEPS - 100)).unwrap();
}

#[test]
fn a_rename_searches_only_a_limited_number_of_leased_keys() {
    /// The work of searching the most keys that are allowed.
    const MOST_STEPS: u64 = 1_000_000;
    let (mut rig, _directory) = rig();
    let kind = Some(leases::Kind::Grant(Stored::new(1_000, 0)));
    let granted = rig.call::<Leases>(&leases::Request { kind }).unwrap();
    let leased = PutLeased {
        put: put_of_k(),
        lease_id: granted.state.lease_id,
    };
    rig.txn(&txn(vec![op(Kind::PutLeased(leased))])).unwrap();
    let after = |steps| {
        let rename = op(Kind::RenameTree(RenameTree {
            tree: "t".to_owned(),
            new_name: "u".to_owned(),
        }));
        txn(vec![spend(steps), rename])
    };

    let error = rig.txn(&after(MOST_STEPS)).unwrap_err();
    assert_eq!(error.reason, reason::LIMIT_REACHED);
    assert!(error.message.contains("only 250000 keys"), "{error}");
    assert!(has(&rig, "t", "k") && !has(&rig, "u", "k"));

    rig.txn(&after(MOST_STEPS - 4)).unwrap();
    assert!(has(&rig, "u", "k"));
}
