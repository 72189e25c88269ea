//! The next step of the job. Nothing here does I/O.
//!
//! The job remembers no plan. It looks, takes one step, and looks again, so it may be killed at any
//! moment. The first row that applies decides:
//!
//! | it sees | step |
//! | --- | --- |
//! | fewer pods than the values or the members need | add pods |
//! | an outdated pod that is down | delete it |
//! | no record | record the cluster that the volumes show, or begin one if all are empty |
//! | a volume with a new cluster, after a restore or a recovery | record that cluster |
//! | values that give up the recorded cluster | hold all pods, and begin a new cluster |
//! | a record, and only empty volumes | refuse |
//! | a node that is held, removed, or of a replaced cluster | let it continue or rejoin |
//! | no quorum | wait |
//! | more members or pods than the values say | remove the members, and then their pods |
//! | a pod that is not ready | wait, unless it is outdated and the only one |
//! | an outdated pod | delete it, once every database can spare it |
//! | none of these | set up the databases, and end |
//!
//! While there is a quorum, [`super::lost_database`] comes before the steps that need all databases.
//!
//! # Why no data is lost
//!
//! - Only a release without a record gets an empty cluster. The record is written while the first node
//!   is held, so before any client can write.
//! - A restore or a recovery needs the id of the recorded cluster in the values. The new cluster has
//!   another id, so the same values never do it twice.
//! - A restore writes only to an unused volume, so a failed one leaves all survivors as they were.
//! - A pod goes away only after its member. A missing pod never removes a member.
//! - A pod that works is deleted only while all others are ready. So a broken image stops at one pod.

use super::plan::{Plan, Restore};
use super::record::Record;
use super::view::{Cluster, Pod, View};
use crate::orders::{Order, Origin};
use crate::volume::{Content, Volume};

/// Pods are given by their numbers.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Wait(String),
    Refuse(String),
    Scale(usize),
    DeleteAtOnce(usize),
    DeleteWhenSpare(usize),
    Tell(usize, Order),
    Begin(usize, Origin),
    /// Begins a new cluster from the best of these pods.
    Recover(Vec<usize>),
    Record(Record),
    EnableAccessControl,
    RemoveMember(String),
    Finish,
}

impl Step {
    /// Whether it cannot succeed while a named database lacks its quorum.
    pub fn needs_all_databases(&self) -> bool {
        matches!(
            self,
            Step::DeleteWhenSpare(_) | Step::RemoveMember(_) | Step::Finish
        )
    }
}

pub fn next_step(plan: &Plan, view: &View) -> Step {
    let members = view.cluster.iter().flat_map(|cluster| &cluster.nodes);
    let ordinals = members.filter_map(|member| plan.ordinal_of(&member.name));
    let needed = ordinals.fold(plan.replicas, |most, ordinal| most.max(ordinal + 1));
    if view.replicas < needed {
        return Step::Scale(needed);
    }
    if let Some(pod) = outdated(view).find(|pod| pod.is_down) {
        return Step::DeleteAtOnce(pod.ordinal);
    }
    let Some(record) = &view.record else {
        return first_cluster(plan, view);
    };
    if let Some(step) = replace_cluster(plan, view, record) {
        return step;
    }
    if all_volumes_are_unused(view) {
        return Step::Refuse(all_is_lost(plan, record));
    }
    if let Some(step) = release_pod(plan, view, record) {
        return step;
    }
    match &view.cluster {
        Some(cluster) if cluster.has_quorum() => maintain(plan, view, cluster),
        _ => Step::Wait(format!(
            "the cluster has no quorum; if most of its volumes are lost for good, set \
             recover.clusterId to {}",
            record.cluster
        )),
    }
}

fn outdated(view: &View) -> impl Iterator<Item = &Pod> {
    let pods = view.pods.iter();
    pods.filter(|pod| pod.is_outdated && !pod.is_terminating)
}

fn all_volumes_are_unused(view: &View) -> bool {
    let is_unused = |pod: &Pod| pod.volume().is_some_and(Volume::is_unused);
    view.pods.len() == view.replicas && view.pods.iter().all(is_unused)
}

/// The distinct clusters of the members on the volumes.
fn clusters_on_volumes(view: &View) -> Vec<&str> {
    let volumes = view.pods.iter().filter_map(Pod::volume);
    let mut ids: Vec<&str> = volumes
        .filter(|volume| volume.content == Content::Member)
        .filter_map(|volume| volume.cluster.as_deref())
        .collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn first_cluster(plan: &Plan, view: &View) -> Step {
    // A pod of `kubernetes.yaml` shows its cluster only in this way.
    if let Some(cluster) = &view.cluster {
        return first_record(plan, &cluster.cluster_id);
    }
    match clusters_on_volumes(view)[..] {
        [] => {}
        [only] => return first_record(plan, only),
        [one, other, ..] => {
            return Step::Refuse(format!(
                "the volumes belong to different clusters, {one} and {other}; delete the claims of \
                 the one that you do not need"
            ));
        }
    }
    if !all_volumes_are_unused(view) {
        return Step::Wait("not all pods have shown that their volumes are empty".to_owned());
    }
    if plan.given_up_clusters().next().is_some() {
        return Step::Refuse(
            "the values name a cluster to replace, but this release has no record of one; clear \
             recover.clusterId and restore.clusterId. restore.from must then name the newest \
             backups, or be empty for a cluster without data"
                .to_owned(),
        );
    }
    let origin = plan.restore.as_ref().map(|restore| restore.origin());
    Step::Begin(0, origin.unwrap_or(Origin::Empty))
}

fn first_record(plan: &Plan, cluster: &str) -> Step {
    let mut record = Record::succeeded_by(None, cluster);
    // A database that the backups lack must not come back empty.
    if plan.restore.is_some() {
        record.databases = plan.databases.keys().cloned().collect();
    }
    Step::Record(record)
}

/// The steps of a restore or a recovery, if the values ask for one of the recorded cluster.
fn replace_cluster(plan: &Plan, view: &View, record: &Record) -> Option<Step> {
    let is_recorded = |id: &Option<String>| id.as_ref() == Some(&record.cluster);
    let restore = plan.restore.as_ref();
    let restore = restore.filter(|restore| is_recorded(&restore.cluster_id));
    let is_asked_for = restore.is_some() || is_recorded(&plan.recover);

    let mut unknown = clusters_on_volumes(view);
    unknown
        .retain(|id| *id != record.cluster && !record.former_clusters.iter().any(|one| one == id));
    match unknown.first() {
        Some(id) if is_asked_for => {
            return Some(Step::Record(Record::succeeded_by(Some(record), id)));
        }
        Some(id) => {
            return Some(Step::Refuse(format!(
                "a volume belongs to the cluster {id}, but the config map {}-state names {}; if a \
                 restore or a recovery was interrupted, upgrade with its values again. If you have \
                 replaced the cluster by hand, correct clusterId there",
                plan.name, record.cluster
            )));
        }
        None if is_asked_for => {}
        None => return mistyped_id(plan, record).map(Step::Refuse),
    }

    if view.cluster.as_ref().is_some_and(Cluster::has_quorum) {
        return Some(Step::Refuse(
            "nothing was changed, because the cluster has a quorum; remove recover and restore from \
             the values"
                .to_owned(),
        ));
    }
    if let Some(pod) = view.pods.iter().find(|pod| pod.is_ready && !pod.is_held()) {
        return Some(Step::Wait(format!("{} is still ready", pod.name)));
    }
    // The pods need the new settings for backups, and there is no quorum to protect.
    if let Some(pod) = outdated(view).next() {
        return Some(Step::DeleteAtOnce(pod.ordinal));
    }
    if let Some(step) = hold_all(view) {
        return Some(step);
    }
    let held: Vec<&Pod> = view.pods.iter().filter(|pod| pod.is_held()).collect();
    Some(match restore {
        Some(restore) => restore_beside(&held, restore),
        None => recover(plan, &held, record),
    })
}

/// An id that the release has never had is a slip, and must not pass in silence.
fn mistyped_id(plan: &Plan, record: &Record) -> Option<String> {
    let mut given = plan.given_up_clusters();
    let id = given.find(|id| !record.former_clusters.contains(id))?;
    Some(format!(
        "the values name the cluster {id}, but this release has {}; correct or remove clusterId",
        record.cluster
    ))
}

/// Returns `None` once every pod that may have data is held.
fn hold_all(view: &View) -> Option<Step> {
    let (answering, silent): (Vec<&Pod>, Vec<&Pod>) =
        view.pods.iter().partition(|pod| pod.description.is_some());
    if let Some(pod) = answering.iter().find(|pod| !pod.is_held()) {
        return Some(Step::Tell(pod.ordinal, Order::Hold));
    }
    if let Some(pod) = silent.iter().find(|pod| !pod.lacks_volume) {
        return Some(Step::Wait(format!(
            "{} does not answer, and may have newer data; if its volume is lost, delete its claim \
             and the pod",
            pod.name
        )));
    }
    if answering.is_empty() || view.pods.len() < view.replicas {
        return Some(Step::Wait("the pods have not started yet".to_owned()));
    }
    None
}

fn restore_beside(held: &[&Pod], restore: &Restore) -> Step {
    let members = held.iter().filter(|pod| pod.has_member()).count();
    let is_unused = |pod: &&&Pod| pod.volume().is_some_and(Volume::is_unused);
    match held.iter().find(is_unused) {
        Some(pod) if members <= held.len() / 2 => Step::Begin(pod.ordinal, restore.origin()),
        _ => Step::Refuse(
            "no data was changed, because too many volumes still hold a node; read the logs of the \
             nodes. To restore anyway, first delete most of the claims and their pods"
                .to_owned(),
        ),
    }
}

fn recover(plan: &Plan, held: &[&Pod], record: &Record) -> Step {
    let has_survived = |volume: &Volume| {
        let has_data = matches!(volume.content, Content::Member | Content::RolledBack);
        has_data && volume.cluster.as_ref() == Some(&record.cluster)
    };
    let survivors: Vec<usize> = held
        .iter()
        .filter(|pod| pod.volume().is_some_and(has_survived))
        .map(|pod| pod.ordinal)
        .collect();
    if survivors.is_empty() {
        return Step::Refuse(all_is_lost(plan, record));
    }
    Step::Recover(survivors)
}

fn all_is_lost(plan: &Plan, record: &Record) -> String {
    format!(
        "no volume has data of the cluster {id}, and an empty cluster does not take its place by \
         itself. To restore a backup, set restore.clusterId to {id}, restore.from to the location of \
         its backups, and backup.url to a new one. To begin with no data, delete the config map \
         {name}-state, and upgrade with empty values for recover and restore",
        id = record.cluster,
        name = plan.name
    )
}

fn release_pod(plan: &Plan, view: &View, record: &Record) -> Option<Step> {
    let must_rejoin = |pod: &&Pod| {
        pod.volume().is_some_and(|volume| {
            let is_wanted_again = volume.content == Content::Removed && pod.ordinal < plan.replicas;
            is_wanted_again || volume.is_of_any(&record.former_clusters)
        })
    };
    if let Some(pod) = view.pods.iter().find(must_rejoin) {
        return Some(Step::Tell(pod.ordinal, Order::Rejoin));
    }
    let held = view.pods.iter().find(|pod| pod.is_held())?;
    Some(Step::Tell(held.ordinal, Order::Resume))
}

fn maintain(plan: &Plan, view: &View, cluster: &Cluster) -> Step {
    if plan.access_control && !cluster.has_access_control() {
        return Step::EnableAccessControl;
    }
    let is_surplus = |name: &str| {
        plan.ordinal_of(name)
            .is_some_and(|one| one >= plan.replicas)
    };
    let surplus = cluster.nodes.iter().filter(|node| is_surplus(&node.name));
    // A move needs all copies that stay, so those on a node that is down are replaced first.
    let leaving = surplus.max_by_key(|node| (node.unreachable, plan.ordinal_of(&node.name)));
    if leaving.is_none() && view.replicas > plan.replicas {
        return Step::Scale(plan.replicas);
    }

    let is_ready = |ordinal: &usize| {
        let mut pods = view.pods.iter();
        pods.any(|pod| pod.ordinal == *ordinal && pod.is_ready)
    };
    let unready: Vec<usize> = (0..plan.replicas).filter(|one| !is_ready(one)).collect();
    match unready[..] {
        [] => {}
        // With a broken image, it may run and never become ready.
        [only] if outdated(view).any(|pod| pod.ordinal == only) => {
            return Step::DeleteWhenSpare(only);
        }
        [first, ..] => return Step::Wait(format!("{}-{first} is not ready", plan.name)),
    }
    if let Some(member) = leaving {
        return Step::RemoveMember(member.name.clone());
    }
    // The leader goes last, so that leadership moves once.
    let leads = |pod: &Pod| cluster.leader.as_ref() == Some(&pod.name);
    match outdated(view).max_by_key(|pod| (!leads(pod), pod.ordinal)) {
        Some(pod) => Step::DeleteWhenSpare(pod.ordinal),
        None => Step::Finish,
    }
}
