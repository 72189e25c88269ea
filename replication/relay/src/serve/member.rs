//! What a member does as the top of a tree. It runs two quorum rounds a second while it has
//! children, however many replicas hang below them.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use boot_time::Instant;
use calamus_engine::ReadError;
use calamus_engine::replica::{Engine, FailPoints};
use calamus_proto::era_of;
use calamus_proto::relay::v1::{Mark, Roots};
use calamus_proto::v1::{Consistency, Standby};
use calamus_replication::cluster::membership;
use calamus_replication::error::TxnError;
use calamus_replication::version::Version;
use calamus_replication::{Leadership, Node, disk_reads};
use tokio::time::timeout;

use crate::feed::{Child, Feeder, Outlook};
use crate::history;
use crate::registry::{self, Records};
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

pub(super) async fn send_beacons(node: &Node, feeder: &Feeder) -> ! {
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
    let read = move |own: &Engine| standby_addresses(own, default.as_ref());
    let standby_addresses = disk_reads::read(node.engine(), read)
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

/// Where clients and replicas may find a database after a promotion. `own` is its engine. For a named
/// database, `default` is the engine of the default database.
fn standby_addresses(own: &Engine, default: Option<&Engine>) -> Result<Vec<String>, ReadError> {
    let default = default.filter(|default| registry::covers_named_databases(default));
    let mut standbys = registry::standbys(default.unwrap_or(own))?;
    // Until it is fenced, such a node may still be the member of an earlier era.
    standbys.retain(|standby| !standby.must_be_fenced);
    let mut addresses: Vec<String> = standbys.into_iter().map(|one| one.address).collect();

    // A stand-by loses its record when it votes in `default`, and a named database moves to it only
    // later. The voters are read after the records, so such a node is in one of them.
    if let Some(default) = default
        && registry::voters_before_switch(default)? > 0
    {
        for voter in voter_addresses(default) {
            if !addresses.contains(&voter) {
                addresses.push(voter);
            }
        }
    }
    Ok(addresses)
}

fn voter_addresses(engine: &Engine) -> Vec<String> {
    let Some((_, encoded)) = engine.applied().membership else {
        return Vec::new();
    };
    let Ok(decoded) = membership::codec::decode(&encoded) else {
        return Vec::new();
    };
    let mut members = membership::members(&decoded);
    members.retain(|member| member.voter);
    members.into_iter().map(|member| member.address).collect()
}

/// Records the stand-by nodes that this member feeds. The leader forgets those that vote by now.
pub(super) async fn keep_registry(node: &Node, feeder: &Feeder) -> ! {
    loop {
        // A stand-by should be recorded before it can be promoted, so that this site can ask it.
        tokio::select! {
            () = node.next_tick(BEAT) => {}
            () = feeder.new_standby.notified() => {}
        }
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
    let Ok(records) = disk_reads::read(node.engine(), Records::read).await else {
        return Ok(());
    };
    for child in feeder.children() {
        if child.request.is_standby {
            record_child(node, &records, &child).await?;
        }
    }
    for (key, standby) in &records.nodes {
        if node.leads() && !standby.must_be_fenced && votes(node, &standby.name) {
            records.change(node, vec![(key.clone(), None)]).await?;
        }
    }
    Ok(())
}

/// Records this member, which is about to become a stand-by. Between its removal and its first
/// stream, the site would otherwise not know of a node that can be promoted.
pub(super) async fn record_as_standby(node: &Node) -> Result<(), TxnError> {
    let Ok(records) = disk_reads::read(node.engine(), Records::read).await else {
        return Ok(());
    };
    let own = node.engine().identity();
    let key = registry::standby_key(&own.name);
    if records.nodes.contains_key(&key) || records.named().count() >= registry::MAX_STANDBYS {
        return Ok(());
    }
    let mut standby =
        registry::new_standby(node.engine(), &own.name, &own.advertise, own.raft_id.0);
    standby.supported_version = Version::supported().0;
    records.change(node, vec![(key, Some(standby))]).await?;
    Ok(())
}

fn votes(node: &Node, name: &str) -> bool {
    let members = node.members();
    members
        .iter()
        .any(|member| member.voter && member.name == name)
}

/// Never ends a duty to fence. A child may not have stored the promotion, and it may be a new node
/// with the name of an old one.
async fn record_child(node: &Node, records: &Records, child: &Child) -> Result<(), TxnError> {
    let wish = &child.request;
    let mut standby = registry::new_standby(node.engine(), &wish.name, &wish.address, wish.raft_id);
    standby.supported_version = wish.supported_version;
    // After a move, the old stream may linger on any member. It must not undo the move.
    let may_linger = child.was_listed_unfenced.load(Ordering::Relaxed);

    let is_own_duty =
        |other: &Standby| other.must_be_fenced && registry::is_same_node(other, &standby);
    if let Some((key, duty)) = records.nodes.iter().find(|(_, other)| is_own_duty(other)) {
        if duty.address != standby.address && !may_linger {
            standby.must_be_fenced = true;
            let moved = vec![(key.clone(), Some(standby))];
            if !records.change(node, moved).await? {
                return Ok(());
            }
        }
        child.was_listed_unfenced.store(true, Ordering::Relaxed);
        return Ok(());
    }
    if votes(node, &standby.name) {
        return Ok(());
    }

    let key = registry::standby_key(&standby.name);
    let mut changes = Vec::new();
    match records.nodes.get(&key) {
        // Two stand-by nodes with one name must not overwrite each other for ever.
        Some(_) if child.was_recorded.load(Ordering::Relaxed) => return Ok(()),
        Some(listed) if may_linger && listed.address != standby.address => return Ok(()),
        Some(listed) if listed.must_be_fenced => {
            changes.push((registry::unfenced_key(listed), Some(listed.clone())));
            // Without both raft ids, it may be that very node at a new address.
            standby.must_be_fenced = listed.raft_id == 0 || standby.raft_id == 0;
            changes.push((key, Some(standby)));
        }
        Some(listed) if *listed == standby => {}
        None if records.named().count() >= registry::MAX_STANDBYS => {}
        _ => changes.push((key, Some(standby))),
    }
    if changes.is_empty() || records.change(node, changes).await? {
        child.was_recorded.store(true, Ordering::Relaxed);
    }
    Ok(())
}
