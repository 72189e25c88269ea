//! What a member does as the top of a tree. It runs two quorum rounds a second while it has
//! children, however many replicas hang below them.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use boot_time::Instant;
use calamus_engine::replica::{Engine, FailPoints};
use calamus_proto::era_of;
use calamus_proto::relay::v1::{Mark, Roots};
use calamus_proto::v1::Consistency;
use calamus_replication::error::TxnError;
use calamus_replication::{Leadership, Node, disk_reads};
use tokio::time::timeout;

use crate::feed::{Feeder, Outlook};
use crate::history;
use crate::registry;
use crate::tree::{BEAT, SlotLimits, Standing};

/// The applied state after a quorum round that begins now.
pub(super) async fn confirm(node: Node) -> Option<Mark> {
    let mut consistency = Consistency::Linearizable;
    if FailPoints::from_environment().is_set("relay.beacon_without_quorum") {
        consistency = Consistency::Local;
    }
    let (snapshot, _) = node.read(consistency).await.ok()?;
    let applied = &snapshot.view().applied;
    Some(Mark {
        index: applied.log_id?.index.0,
        chain: applied.chain,
        txn_id: applied.txn_id.0,
        wall_micros: node.wall_clock().micros(),
    })
}

pub(super) async fn send_beacons(node: &Node, feeder: &Feeder) -> Infallible {
    let mut leadership = node.leadership();
    loop {
        let mut fresh = None;
        if !feeder.children().is_empty() {
            let began = Instant::now();
            let mut round = pin!(confirm(node.clone()));
            // The children must hear that this node is alive, also while a round hangs.
            let mark = loop {
                match timeout(BEAT / 2, &mut round).await {
                    Ok(mark) => break mark,
                    Err(_) => publish(node, feeder, None).await,
                }
            };
            fresh = mark.map(|mark| (mark, began));
        }
        publish(node, feeder, fresh).await;
        tokio::select! {
            () = node.next_tick(BEAT) => {}
            Ok(()) = leadership.changed() => {}
        }
    }
}

pub(super) async fn publish(node: &Node, feeder: &Feeder, fresh: Option<(Mark, Instant)>) {
    let default = feeder.default_engine.get().cloned();
    let read = move |own: &Engine| match &default {
        Some(default) if registry::covers_named_databases(default) => registry::standbys(default),
        _ => registry::standbys(own),
    };
    let mut standbys = disk_reads::read(node.engine(), read)
        .await
        .unwrap_or_default();

    let identity = node.engine().identity();
    let (term, leader) = match &*node.leadership().borrow() {
        Leadership::Leading { term } => (term.0, identity.raft_id.0),
        Leadership::Following { term, leader } => {
            (term.0, leader.as_ref().map_or(0, |leader| leader.raft_id.0))
        }
        Leadership::Stopped { .. } => (0, 0),
    };
    let members = node.members();
    // Until it is fenced, such a node may still be the member of an earlier era.
    standbys.retain(|standby| !standby.must_be_fenced);
    let standby_addresses = standbys
        .into_iter()
        .map(|standby| standby.address)
        .collect();
    feeder.outlook.send_replace(Outlook {
        standing: Standing {
            path: Arc::new([identity.advertise.into()]),
            is_rooted: node.has_live_leader(),
            entries: 0,
        },
        slot_limits: SlotLimits::Member {
            spares_itself: node.leads() && members.len() > 1,
        },
        roots: Arc::new(Roots {
            members,
            leader,
            term,
            standby_addresses,
        }),
        fresh,
    });
}

/// Records the stand-by nodes that this member feeds. The leader forgets those that vote by now.
pub(super) async fn keep_registry(node: &Node, feeder: &Feeder) -> Infallible {
    loop {
        node.next_tick(BEAT).await;
        if let Err(error) = update_registry(node, feeder).await {
            tracing::debug!(%error, "the list of stand-by nodes is updated later");
        }
    }
}

pub(super) async fn update_registry(node: &Node, feeder: &Feeder) -> Result<(), TxnError> {
    // A new member that replays an earlier era does not know yet which nodes must be fenced.
    let era_of_vote = node.engine().vote().map_or(0, |vote| era_of(vote.term.0));
    if history::era(node.engine().applied().log_id) < era_of_vote {
        return Ok(());
    }
    let Ok(recorded) = disk_reads::read(node.engine(), registry::standbys).await else {
        return Ok(());
    };
    let votes = |name: &str| {
        node.members()
            .iter()
            .any(|member| member.voter && member.name == name)
    };
    for child in feeder.children() {
        if !child.request.is_standby || votes(&child.request.name) {
            continue;
        }
        let mut standby =
            registry::new_standby(node.engine(), &child.request.name, &child.request.address);
        standby.supported_version = child.request.supported_version;
        let listed = recorded.iter().find(|other| other.name == standby.name);
        // A child may not have stored the promotion. Only its answer to a fence proves that it has.
        if let Some(unfenced) = listed.filter(|other| other.must_be_fenced) {
            if unfenced.address == standby.address {
                child.was_listed_unfenced.store(true, Ordering::Relaxed);
                continue;
            }
            standby.must_be_fenced = true;
        }
        // After a move, the old stream may linger on any member. It must not undo the move.
        let is_listed_elsewhere = listed.is_some_and(|other| other.address != standby.address);
        if is_listed_elsewhere && child.was_listed_unfenced.load(Ordering::Relaxed) {
            continue;
        }
        let is_listed = listed.is_some();
        // Two stand-by nodes with one name must not overwrite each other for ever.
        if is_listed && child.was_recorded.load(Ordering::Relaxed) {
            continue;
        }
        let has_slot = is_listed || recorded.len() < registry::MAX_STANDBYS;
        if has_slot && !recorded.contains(&standby) {
            registry::record_standby(node, &standby).await?;
        }
        child.was_recorded.store(true, Ordering::Relaxed);
    }
    for standby in &recorded {
        if node.leads() && !standby.must_be_fenced && votes(&standby.name) {
            registry::forget_standby(node, &standby.name).await?;
        }
    }
    Ok(())
}
