//! The argument of the load, point by point.

use std::time::Duration;

use calamus_proto::v1::dump_manifest::Tree;
use calamus_proto::v1::load_step::Kind;
use calamus_proto::v1::{
    DumpManifest, DumpedEntries, Entry, LoadStep, Operation, Put, TxnRequest, operation,
};
use tempfile::TempDir;

use super::{Load, MAX_TREES, SILENCE, TREE};
use crate::error::{TxnError, reason};
use crate::layer::Layers;
use crate::leader::leases::{self, Leases, Stored};
use crate::leader::rig::Rig;
use crate::test_requests::{delete, put, txn};

const VERSION: u64 = 4_000_000_000_000_000;

fn rig() -> (Rig, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    (Rig::new(directory.path(), Layers::default()), directory)
}

/// Of one tree with one entry.
fn manifest(name: &str) -> DumpManifest {
    let mut tree = Tree::default();
    tree.name = name.to_owned();
    tree.entries = 1;
    let mut manifest = DumpManifest::default();
    manifest.txn_id = VERSION;
    manifest.trees = vec![tree];
    manifest
}

fn entries(version: u64) -> Kind {
    let mut part = DumpedEntries::default();
    part.entries = vec![Entry {
        key: "heron".into(),
        value: "grey".into(),
        version,
    }];
    Kind::Entries(part)
}

fn step(rig: &mut Rig, id: u64, kind: Kind) -> Result<(), TxnError> {
    let mut step = LoadStep::default();
    step.load_id = id;
    step.kind = Some(kind);
    rig.call::<Load>(&step)
}

fn stage_birds(rig: &mut Rig, id: u64) {
    step(rig, id, Kind::Begin(manifest("birds"))).unwrap();
    step(rig, id, entries(VERSION)).unwrap();
}

fn finish(rig: &mut Rig, id: u64) -> Result<(), TxnError> {
    step(rig, id, Kind::Finish(manifest("birds")))
}

fn put_swift(rig: &mut Rig) {
    let put = Put {
        tree: "birds".to_owned(),
        key: "swift".into(),
        ..Put::default()
    };
    let operations = vec![Operation {
        kind: Some(operation::Kind::Put(put)),
    }];
    rig.txn(&TxnRequest {
        operations,
        ..TxnRequest::default()
    })
    .unwrap();
}

fn version_of(rig: &Rig, key: &str) -> Option<u64> {
    let state = rig.read();
    let entry = state.get("birds", key.as_bytes()).unwrap();
    entry.map(|entry| entry.version.0)
}

fn hidden_trees_after_chores(rig: &mut Rig) -> usize {
    while rig.chores() {}
    let trees = rig.read().list_trees().unwrap();
    trees
        .iter()
        .filter(|tree| tree.name.starts_with("$.load."))
        .count()
}

#[test]
fn each_step_may_be_repeated_on_another_leader_and_only_the_last_shows() {
    let (mut rig, _directory) = rig();
    for kind in [
        Kind::Begin(manifest("birds")),
        entries(VERSION),
        Kind::Finish(manifest("birds")),
    ] {
        assert_eq!(version_of(&rig, "heron"), None);
        step(&mut rig, 1, kind.clone()).unwrap();
        rig.change_leader(Layers::default());
        step(&mut rig, 1, kind).unwrap();
    }
    put_swift(&mut rig);
    assert_eq!(version_of(&rig, "heron"), Some(VERSION));
    assert!(version_of(&rig, "swift") > Some(VERSION));
    assert_eq!(hidden_trees_after_chores(&mut rig), 0);
}

#[test]
fn a_write_during_the_load_is_kept_and_refuses_it() {
    let (mut rig, _directory) = rig();
    stage_birds(&mut rig, 1);
    put_swift(&mut rig);
    let refusal = finish(&mut rig, 1).unwrap_err();
    assert!(
        refusal.message.contains("keys in the tree \"birds\""),
        "{refusal}"
    );
    assert!(version_of(&rig, "swift").is_some());
    assert_eq!(version_of(&rig, "heron"), None);
}

#[test]
fn a_missing_step_a_future_version_and_a_foreign_tree_are_refused() {
    let (mut rig, _directory) = rig();
    for tree in ["$auth", "$sessions", "$leases.idle", "$.load"] {
        let refusal = step(&mut rig, 1, Kind::Begin(manifest(tree))).unwrap_err();
        assert_eq!(refusal.reason, reason::SYSTEM_TREE, "{tree}");
    }
    step(&mut rig, 1, Kind::Begin(manifest("birds"))).unwrap();
    for version in [0, VERSION + 1] {
        assert!(step(&mut rig, 1, entries(version)).is_err());
    }
    let refusal = finish(&mut rig, 1).unwrap_err();
    assert!(refusal.message.contains("0 of 1 entries"), "{refusal}");
}

#[test]
fn a_bad_manifest_is_refused_and_does_not_end_the_running_load() {
    let (mut rig, _directory) = rig();
    stage_birds(&mut rig, 1);
    let with_trees = |names: Vec<String>| {
        let mut all = manifest("birds");
        all.trees = names.iter().flat_map(|name| manifest(name).trees).collect();
        all
    };
    let too_many = with_trees((0..=MAX_TREES).map(|at| format!("{at:05}")).collect());
    let unsorted = with_trees(vec!["b".to_owned(), "a".to_owned()]);
    let repeated = with_trees(vec!["a".to_owned(), "a".to_owned()]);
    let mut too_late = manifest("birds");
    too_late.txn_id = 1 << 52;
    let mut multi_value = manifest("$leases");
    multi_value.trees[0].many_values = true;
    let mut newer = manifest("birds");
    newer.database_version = 1_000;

    for (bad, word, why) in [
        (too_many, reason::BAD_OPERATION, "exceeds the limits"),
        (too_late, reason::BAD_OPERATION, "exceeds the limits"),
        (unsorted, reason::BAD_OPERATION, "not in order"),
        (repeated, reason::BAD_OPERATION, "not in order"),
        (manifest(""), reason::BAD_OPERATION, "invalid name"),
        (
            manifest(&"t".repeat(256)),
            reason::BAD_OPERATION,
            "invalid name",
        ),
        (multi_value, reason::BAD_OPERATION, "is not plain"),
        (newer, reason::UPGRADE_NEEDED, "calamus cluster upgrade"),
    ] {
        for (id, kind) in [(2, Kind::Begin(bad.clone())), (1, Kind::Finish(bad))] {
            let refusal = step(&mut rig, id, kind).unwrap_err();
            assert_eq!(refusal.reason, word, "{refusal}");
            assert!(refusal.message.contains(why), "{refusal}");
        }
    }
    finish(&mut rig, 1).unwrap();
    assert_eq!(version_of(&rig, "heron"), Some(VERSION));
}

#[test]
fn entries_beyond_the_last_tree_of_any_manifest_are_refused() {
    let (mut rig, _directory) = rig();
    stage_birds(&mut rig, 1);
    let mut part = DumpedEntries::default();
    part.tree = MAX_TREES as u32;
    let refusal = step(&mut rig, 1, Kind::Entries(part)).unwrap_err();
    assert_eq!(refusal.reason, reason::BAD_OPERATION);
    assert!(refusal.message.contains("too many trees"), "{refusal}");
    assert_eq!(hidden_trees_after_chores(&mut rig), 1);
}

#[test]
fn a_step_of_a_later_release_is_not_acknowledged() {
    let (mut rig, _directory) = rig();
    stage_birds(&mut rig, 1);
    let mut unknown = LoadStep::default();
    unknown.load_id = 1;
    let refusal = rig.call::<Load>(&unknown).unwrap_err();
    assert_eq!(refusal.reason, reason::BAD_OPERATION);
    assert!(refusal.message.contains("an unknown kind"), "{refusal}");
    finish(&mut rig, 1).unwrap();
}

#[test]
fn no_load_begins_while_the_id_of_the_running_one_cannot_be_read() {
    let (mut rig, _directory) = rig();
    rig.txn(&txn(vec![put(TREE, "running", "short")])).unwrap();
    let refusal = step(&mut rig, 1, Kind::Begin(manifest("birds"))).unwrap_err();
    assert_eq!(refusal.reason, reason::STORAGE);
    assert!(refusal.message.contains("an id has 8 bytes"), "{refusal}");

    rig.txn(&txn(vec![delete(TREE, "running")])).unwrap();
    stage_birds(&mut rig, 1);
    finish(&mut rig, 1).unwrap();
}

#[test]
fn a_load_that_is_replaced_abandoned_or_silent_leaves_nothing() {
    let (mut rig, _directory) = rig();
    stage_birds(&mut rig, 1);
    stage_birds(&mut rig, 2);
    assert!(finish(&mut rig, 1).is_err());
    assert_eq!(hidden_trees_after_chores(&mut rig), 1);

    step(&mut rig, 2, Kind::Abandon(true)).unwrap();
    assert_eq!(hidden_trees_after_chores(&mut rig), 0);

    stage_birds(&mut rig, 3);
    rig.now += SILENCE - Duration::from_secs(1);
    assert_eq!(hidden_trees_after_chores(&mut rig), 1);
    rig.now += Duration::from_secs(1);
    assert_eq!(hidden_trees_after_chores(&mut rig), 0);
    assert!(finish(&mut rig, 3).is_err());
}

#[test]
fn no_layer_runs_on_loaded_trees_before_it_has_led_with_them() {
    let (mut rig, _directory) = rig();
    stage_birds(&mut rig, 1);
    finish(&mut rig, 1).unwrap();
    let grant = leases::Request {
        kind: Some(leases::Kind::Grant(Stored::new(1_000, 0))),
    };
    assert!(rig.call::<Leases>(&grant).unwrap_err().retryable);
    rig.chores();
    rig.call::<Leases>(&grant).unwrap();
}

#[test]
fn a_loaded_lifetime_does_not_count_the_time_that_the_leader_has_led_before() {
    let pass = |rig: &mut Rig, seconds: u64| {
        for _ in 0..2 * seconds {
            rig.now += Duration::from_millis(500);
            rig.chores();
        }
    };
    let (mut source, _source_directory) = rig();
    let mut expiring = calamus_proto::v1::PutExpiring::default();
    expiring.put = Some(Put {
        tree: "birds".to_owned(),
        key: "heron".into(),
        ..Put::default()
    });
    expiring.ttl_ms = 10_000;
    let operations = vec![Operation {
        kind: Some(calamus_proto::v1::extension::Kind::PutExpiring(expiring).into()),
    }];
    source
        .txn(&TxnRequest {
            operations,
            ..TxnRequest::default()
        })
        .unwrap();

    let (mut target, _target_directory) = rig();
    pass(&mut target, 60);
    let mut dump = crate::leader::dump::Dump::begin(source.read(), &Default::default()).unwrap();
    step(&mut target, 1, Kind::Begin(dump.manifest().clone())).unwrap();
    while !dump.is_done() {
        let part = dump.next_part(dump.next_bytes()).unwrap();
        step(&mut target, 1, Kind::Entries(part)).unwrap();
    }
    step(&mut target, 1, Kind::Finish(dump.manifest().clone())).unwrap();

    pass(&mut target, 9);
    assert!(version_of(&target, "heron").is_some());
    pass(&mut target, 3);
    assert_eq!(version_of(&target, "heron"), None);
}
