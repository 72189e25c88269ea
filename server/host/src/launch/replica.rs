//! The start of a replica, and the change from one role to another.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::Disk;
use calamus_engine::replica::Engine;
use calamus_relay::follow::{Follower, Settings};
use calamus_relay::role::{Memory, Role};
use calamus_replication::layer::Layers;

use crate::access::OldRights;
use crate::backups::targets::Targets;
use crate::config::ServeConfig;
use crate::failure::Failure;
use crate::startup::first_start::FirstStart;
use crate::startup::replica::{backups, decide, directory_of};

fn cannot_record(error: impl std::fmt::Display) -> Failure {
    Failure::new(
        "cannot record the role of this node",
        error,
        "check the disk of --dir, and start the node again",
    )
}

/// Completes the change of role that the last process has recorded. Returns whether there was one.
pub(super) fn change_role(
    config: &mut ServeConfig,
    disk: &Arc<dyn Disk>,
    engine: &Engine,
    layers: &Layers,
) -> Result<bool, Failure> {
    let Some(change) = config.replica.change.take() else {
        return Ok(false);
    };
    FirstStart::remove(&**disk, &config.dir).map_err(cannot_record)?;
    directory_of(config, disk)
        .complete(change, engine, &layers.public_trees())
        .map_err(cannot_record)?;
    decide(config, disk)?;
    Ok(true)
}

/// Starts to follow, if the node is a replica.
pub(super) fn follow(
    config: &ServeConfig,
    disk: &Arc<dyn Disk>,
    engine: &Engine,
    layers: &Layers,
    targets: &Targets,
) -> Result<Option<Arc<Follower>>, Failure> {
    let Some(memory) = config.replica.memory.clone() else {
        return Ok(None);
    };
    let identity = engine.identity();
    let memory = Memory {
        cluster_id: identity.cluster_id.to_string(),
        ..memory
    };
    // Replicas on other machines could not reach it.
    let is_hidden = is_loopback(&identity.advertise)
        && !memory.sources.iter().all(|source| is_loopback(source));
    let settings = Settings {
        dialer: config.peers.credentials().dialer().clone(),
        feeds: if is_hidden {
            0
        } else {
            config.replica.feeds.into()
        },
        has_fixed_parent: config.replica.fixed_parent,
        backups: backups(config, targets)?,
        public_trees: layers.public_trees(),
    };
    let directory = directory_of(config, disk);
    directory
        .set_role(&Role::Replica(memory.clone()))
        .map_err(cannot_record)?;
    Ok(Some(Follower::start(
        engine.clone(),
        directory,
        memory,
        settings,
    )))
}

pub(super) fn old_rights(follower: &Follower, config: &ServeConfig) -> OldRights {
    if follower.is_delayed() {
        return OldRights::Delayed;
    }
    OldRights::UpTo(Duration::from_secs(config.replica.rights_max_age_s.into()))
}

fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}
