//! The jobs of a copy: what is durable when the catalog hears of it, and what stops a copy.

use std::ops::ControlFlow;

use calamus_disk::ids::{ClusterId, DatabaseId};
use calamus_disk::{CrashChoice, Disk, Fault, OpenMode, Trouble};
use calamus_engine::backup::examine;
use calamus_engine::small_file;
use calamus_relay::role::NEXT_ROLE_FILE;

use super::brake::Brake;
use super::observed::StoredRole;
use super::rig_test::{Rig, THIS, durable_folder, folder_on, shop};
use super::state::Job;
use crate::catalog::recovery::{Occasion, Order, Recovery};
use crate::catalog::{Entry, EntryRules, Holder, Stage, State, Store, Takeover};
use crate::config::overrides::CopyStep;

/// Gives the copy files that have never run, and returns an entry that lists them.
async fn make_files(rig: &Rig, state: State, nodes: &[&str]) -> Entry {
    let created = rig.copies.create(&rig.copy, ClusterId(2), DatabaseId(2));
    let ids = created.await.unwrap();
    let mut entry = shop(state, nodes);
    entry.holders[0].raft_id = ids.raft_id;
    entry.founding = Some(ids);
    entry.is_settled = true;
    entry
}

fn orphan_for(heir: &str) -> impl Fn(&mut Entry) {
    move |entry| {
        entry.orphan();
        entry.takeover = Some(Takeover {
            heir: heir.to_owned(),
            ordered_at_micros: 7,
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_step_of_a_life_is_durable_before_the_catalog_relies_on_it() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    let made = &rig.moments(CopyStep::DirectoryMade)[0];
    assert_eq!(made.entry.holders[0].raft_id, 0);
    assert!(made.folder.has_database().unwrap());
    assert!(made.folder.records().unwrap().may_have_run());
    let listed = rig.entry().holders[0].raft_id;
    assert_eq!(made.folder.ids().unwrap().raft_id, listed);

    rig.amend(|entry| {
        entry.set_state(State::Dropping);
        entry.drops = 1;
    })
    .await;
    let is_dropped = || rig.entry().state() == State::Dropped;
    rig.until("it is dropped", is_dropped).await;
    let recorded = &rig.moments(CopyStep::DropRecorded)[0];
    assert_eq!(recorded.entry.holders[0].confirmed_drops, 0);
    assert_eq!(recorded.folder.records().unwrap().confirmed_drops, 1);
    assert_eq!(recorded.folder.records().unwrap().served_after, Some(0));

    rig.amend(|entry| entry.set_state(State::Ready)).await;
    let has_served = || durable_folder(&rig.disk).records().unwrap().served_after == Some(1);
    rig.until("it serves after the undrop", has_served).await;
    let openings = rig.moments(CopyStep::FilesOpened);
    assert_eq!(openings.len(), 2);
    for opening in openings {
        assert_eq!(opening.folder.read_note().unwrap().due_micros, 0);
    }

    for state in [State::Dropping, State::Dropped, State::Deleting] {
        rig.amend(|entry| {
            entry.set_state(state);
            entry.drops = 2;
        })
        .await;
    }
    let has_left = || rig.entry().holders.is_empty();
    rig.until("its holder has left", has_left).await;
    let deleted = &rig.moments(CopyStep::Deleted)[0];
    assert!(deleted.entry.holder(THIS).is_some());
    assert!(!deleted.folder.exists().unwrap());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_copy_closes_for_each_change_that_its_clients_must_not_outlast() {
    let changes: [fn(&mut Entry); 3] = [
        // A drop was undone before this node has seen it.
        |entry| entry.drops += 1,
        |entry| entry.name.push('2'),
        |entry| entry.incarnation += 1,
    ];
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    let mut open = rig.copy.open().unwrap();
    for change in changes {
        rig.amend(change).await;
        let former = open;
        open = rig.next_opening(&former).await;
        assert!(!former.database.node.leads());
        assert_eq!(open.incarnation, rig.entry().incarnation);
    }
    let last = rig.moments(CopyStep::FilesOpened).pop().unwrap();
    assert_eq!(last.folder.records().unwrap().incarnation, 1);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_listed_files_open_and_only_by_a_catalog_that_knows_their_drops() {
    let rig = Rig::start().await;
    let mut entry = make_files(&rig, State::Ready, &[THIS]).await;
    {
        let mut state = rig.copy.state();
        state.start_task();
        state.begin_job(Job::Inspect);
        state.note_inspection(true, false);
        state.end_job(Job::Inspect);
        state.begin_job(Job::Run);
    }
    let opens = |entry: &Entry| {
        let opened = rig.copies.open_listed(&rig.copy, entry);
        opened.map(|engine| engine.close()).is_ok()
    };
    rig.copy.folder.record_drop(1).unwrap();
    assert!(!opens(&entry));
    entry.drops = 1;
    assert!(opens(&entry));
    rig.copy.folder.record_drop_beside(2).unwrap();
    assert!(!opens(&entry));
    entry.drops = 3;
    assert!(opens(&entry));
    entry.holders[0].raft_id ^= 1;
    assert!(!opens(&entry));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confirmation_counts_for_its_own_drop_and_only_the_last_one_frees_the_name() {
    let rig = Rig::start().await;
    let mut entry = make_files(&rig, State::Dropping, &[THIS, "n2", "n3"]).await;
    entry.drops = 2;
    entry.holders[1].confirmed_drops = 2;
    entry.holders[2].confirmed_drops = 1;
    rig.put(&entry).await;

    let failing = Trouble::new(Fault::FailSyncDirectory).of("databases");
    rig.disk.plan(failing.times(u64::MAX));
    rig.copies.confirm_drop(&rig.copy, 2).await.unwrap_err();
    assert_eq!(*rig.entry(), entry);
    rig.disk.forget_troubles();

    // The holder on n3 may still lead, so the planner must wait for its lease.
    for (drops, confirmed) in [(1, 1), (2, 2), (1, 2)] {
        rig.copies.confirm_drop(&rig.copy, drops).await.unwrap();
        entry.holders[0].confirmed_drops = confirmed;
        assert_eq!(*rig.entry(), entry);
    }
    rig.amend(|entry| entry.holders[2].set_stage(Stage::Leaving))
        .await;
    rig.copies.confirm_drop(&rig.copy, 2).await.unwrap();
    assert_eq!(rig.entry().state(), State::Dropping);
    rig.amend(|entry| entry.holders[2].confirmed_drops = 2)
        .await;
    rig.copies.confirm_drop(&rig.copy, 2).await.unwrap();
    assert_eq!(rig.entry().state(), State::Dropped);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_records_its_incarnation_durably_and_enters_no_earlier_one() {
    let rig = Rig::start().await;
    let first = make_files(&rig, State::Ready, &[THIS]).await;
    rig.put(&first).await;
    let enters = async |incarnation, is_reserved: bool| {
        let entry = Entry {
            incarnation,
            reserved: is_reserved.then(Default::default),
            ..first.clone()
        };
        let entered = rig.copies.enter_incarnation(&rig.copy, &entry).await;
        entered.is_ok()
    };
    let recorded = || durable_folder(&rig.disk).records().unwrap().incarnation;
    assert!(enters(1, false).await);
    assert_eq!(recorded(), 1);
    assert!(enters(1, false).await);

    // A process has died before its sync.
    let unsynced = rig.copy.folder.path.join("incarnation-2");
    rig.disk.open(&unsynced, OpenMode::CreateNew).unwrap();
    assert!(enters(2, true).await);
    assert_eq!(recorded(), 2);

    assert!(!enters(1, false).await);
    assert_eq!(rig.entry().incarnation, 2, "a restored catalog follows");
    rig.amend(|entry| entry.incarnation = 5).await;
    assert!(!enters(0, true).await);
    assert_eq!(rig.entry().incarnation, 5);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_quorum_of_the_latest_incarnation_releases_a_claim() {
    let rig = Rig::start().await;
    let mut entry = shop(State::Ready, &[THIS]);
    entry.incarnation = 2;
    entry.reserved.get_or_insert_default().name = "former".to_owned();
    rig.put(&entry).await;
    let earlier = Entry {
        incarnation: 1,
        ..entry.clone()
    };
    // Any node can stand for the group.
    let group = Rig::start().await;
    let node = &group.copies.default.node;
    rig.copies.release(&earlier, node).await.unwrap();
    group.stop().await;
    rig.copies.release(&entry, node).await.unwrap_err();
    assert_eq!(*rig.entry(), entry);

    let working = &rig.copies.default.node;
    rig.copies.release(&entry, working).await.unwrap();
    assert_eq!(rig.entry().reserved, None);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_brake_halts_a_node_that_starts_before_or_after_it() {
    for starts_first in [false, true] {
        let rig = Rig::start().await;
        let node = &rig.copies.default.node;
        let brake = Brake::default();
        if starts_first {
            brake.attach(node);
            assert!(node.stop_cause().is_none() && brake.check().is_ok());
            brake.apply();
        } else {
            brake.apply();
            brake.attach(node);
        }
        assert!(node.stop_cause().is_some() && brake.check().is_err());
        brake.release();
        brake.check().unwrap();
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_creation_fails_instead_of_taking_files_that_have_served() {
    let rig = Rig::start().await;
    let former = make_files(&rig, State::Ready, &[THIS]).await;
    let catalog = rig.copies.catalog_timeline();
    rig.copy.folder.record_service(0, catalog).unwrap();
    rig.put(&shop(State::Creating, &[THIS])).await;
    let has_ended = || rig.entry().state() != State::Creating;
    rig.until("the creation ends", has_ended).await;
    assert_eq!(rig.entry().state(), State::Failed);
    assert_eq!(rig.entry().founding, None);
    let ids = rig.copy.folder.ids().unwrap();
    assert_eq!(ids.raft_id, former.holders[0].raft_id);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_folder_is_made_on_the_word_of_an_outdated_catalog() {
    let rig = Rig::start().await;
    let entry = shop(State::Creating, &[THIS]);
    rig.put(&entry).await;
    let elsewhere = Store::new(rig.copies.default.node.clone());
    let failed = elsewhere.amend(&entry.id, |entry| entry.fail(String::new(), 0));
    failed.await.unwrap();
    assert_eq!(*rig.entry(), entry);

    let is_idle = || rig.entry().state() == State::Failed && !rig.copy.state().has_task();
    rig.until("the job ends", is_idle).await;
    assert!(!rig.copy.folder.exists().unwrap());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_takeover_lists_the_files_of_its_first_promotion() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    let former = rig.entry().holders[0].raft_id;
    // The promotion of `default` has lost a drop and its undrop.
    rig.copy.folder.record_drop(3).unwrap();
    rig.interrupt_at(CopyStep::TakenOver, || {
        std::panic::resume_unwind(Box::new(()))
    });
    rig.amend(orphan_for(THIS)).await;
    let is_listed = || rig.entry().takeover.is_none();
    rig.until("the heir is listed", is_listed).await;

    let entry = rig.entry();
    assert_eq!(entry.drops, 3);
    assert_ne!(entry.holders[0].raft_id, former);
    let tries = rig.moments(CopyStep::TakenOver);
    assert_eq!(tries.len(), 2);
    for moment in tries {
        let raft_id = moment.folder.ids().unwrap().raft_id;
        assert_eq!(raft_id, entry.holders[0].raft_id);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_heir_whose_order_has_gone_to_another_node_does_not_list_itself() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    let elsewhere = Store::new(rig.copies.default.node.clone());
    let id = rig.copy.id.clone();
    rig.interrupt_at(CopyStep::TakenOver, move || {
        let runtime = tokio::runtime::Handle::current();
        let rival = elsewhere.amend(&id, orphan_for("n2"));
        tokio::task::block_in_place(|| runtime.block_on(rival)).unwrap();
    });
    rig.amend(orphan_for(THIS)).await;
    let has_tried = || {
        let has_promoted = !rig.moments(CopyStep::TakenOver).is_empty();
        has_promoted && rig.copy.state().job() != Some(Job::TakeOver)
    };
    rig.until("the takeover ends", has_tried).await;
    assert_eq!(rig.entry().holders, []);
    assert_eq!(rig.entry().takeover.as_ref().unwrap().heir, "n2");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_orders_its_adoption_before_the_switch_but_only_for_the_switched_files() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    rig.stop().await;
    // The files are older than the group that the entry lists.
    let mut entry = Entry::clone(&rig.entry());
    let founding = entry.founding.as_mut().unwrap();
    let own_cluster = std::mem::replace(&mut founding.cluster_id, "listed".to_owned());

    let recover = |operations| {
        let disk = rig.disk.crash(CrashChoice::KeepAll);
        let folder = folder_on(&disk);
        let expected = examine(&folder.disk, &folder.path).unwrap();
        let recovery = Recovery {
            disk: &folder.disk,
            node: &rig.copies.this,
            occasion: Occasion::NewCluster { former: None },
            options: &rig.copies.shared.options(),
        };
        disk.crash_after(operations);
        let on_progress = &mut |_| ControlFlow::Continue(());
        let _ = recovery.recover(&folder.path, &entry, &expected, on_progress);
        let folder = durable_folder(&disk);
        let order = Order::read(&*folder.disk, &folder.path).unwrap();
        (order, folder.ids().unwrap().cluster_id)
    };
    let (order, cluster_id) = (0..10_000)
        .map(recover)
        .find_map(|(order, cluster_id)| Some((order?, cluster_id)))
        .expect("the recovery writes an order");
    assert_eq!(cluster_id, own_cluster);
    assert!(!order.awaits_adoption(&entry, &cluster_id));

    let (order, cluster_id) = recover(1 << 40);
    assert!(order.unwrap().awaits_adoption(&entry, &cluster_id));
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_another_group_continue_no_orphan() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    rig.amend(|entry| {
        orphan_for("n2")(entry);
        entry.founding.as_mut().unwrap().cluster_id = "other".to_owned();
    })
    .await;
    let measure = || rig.copy.state().measure().cloned();
    rig.until("it is measured", || measure().is_some()).await;
    assert_eq!(measure().unwrap().status, None);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_is_followed_once_and_only_switched_files_lose_their_former_role() {
    for has_switched in [false, true] {
        let rig = Rig::start().await;
        let folder = &rig.copy.folder;
        let mut entry = make_files(&rig, State::Ready, &[THIS]).await;
        let own = entry.founding.clone().unwrap();
        if has_switched {
            entry.founding.as_mut().unwrap().cluster_id = "former".to_owned();
        }
        rig.put(&entry).await;
        let former = entry.founding.unwrap().cluster_id;
        let order = Order {
            replaces: [former.clone()].into(),
            database_id: own.database_id.clone(),
            occasion: Occasion::NewCluster { former: None },
        };
        order.write(&rig.disk, &folder.path).unwrap();
        folder.begin_standby(former).unwrap();
        folder.record_drop(3).unwrap();
        small_file::write(&rig.disk, &folder.path, NEXT_ROLE_FILE, b"").unwrap();

        rig.copies.adopt_recovered().await;
        assert_eq!(rig.entry().founding, Some(own));
        assert_eq!(rig.entry().drops == 3, has_switched);
        let after = durable_folder(&rig.disk);
        let observed = after.observe().unwrap();
        assert!(!observed.has_order);
        assert_eq!(observed.role == StoredRole::Member, has_switched);
        assert_eq!(after.standby_memory().unwrap().is_none(), has_switched);
        let next_role = after.path.join(NEXT_ROLE_FILE);
        assert_eq!(after.disk.exists(&next_role).unwrap(), !has_switched);
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_only_copy_is_neither_listed_again_nor_replaced_nor_deleted_on_the_word_of_the_catalog()
{
    let after = async |changes: &[fn(&mut Holder)], job| {
        let rig = Rig::start().await;
        let _hold = rig.create().await;
        let raft_id = rig.entry().holders[0].raft_id;
        for change in changes {
            rig.amend(|entry| change(&mut entry.holders[0])).await;
        }
        let entry = rig.entry();
        let has_ended = || rig.copy.state().failed_job() == Some(job) || rig.entry() != entry;
        rig.until("the job ends", has_ended).await;
        assert_eq!(rig.entry(), entry);
        assert_eq!(rig.copy.folder.ids().unwrap().raft_id, raft_id);
        rig.stop().await;
    };
    let unlisted: [fn(&mut Holder); 1] = [|own| own.raft_id = 0];
    let moved: [fn(&mut Holder); 2] = [
        |own| own.set_stage(Stage::Leaving),
        |own| own.set_stage(Stage::Removed),
    ];
    tokio::join!(after(&unlisted, Job::Prepare), after(&moved, Job::Delete));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_copy_that_hangs_is_halted_and_its_drop_is_durable_before_it_confirms() {
    let rig = Rig::start().await;
    let mut entry = make_files(&rig, State::Dropping, &[THIS]).await;
    entry.drops = 1;
    rig.put(&entry).await;
    rig.copy.state().start_task();
    let copy = rig.copy.clone();
    rig.interrupt_at(CopyStep::DropRecorded, move || {
        assert!(copy.brake.check().is_err() && copy.has_failed());
    });
    let is_dropped = || rig.entry().state() == State::Dropped;
    tokio::select! {
        never = rig.copies.confirm_drops_if_hung(&rig.copy) => match never {},
        () = rig.until("it is dropped", is_dropped) => {}
    }
    let recorded = &rig.moments(CopyStep::DropRecorded)[0];
    assert_eq!(recorded.entry.holders[0].confirmed_drops, 0);
    let beside = recorded.folder.drops_beside();
    assert_eq!(beside.names().unwrap(), ["dropped-1"]);
    rig.stop().await;
}
