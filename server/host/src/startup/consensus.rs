//! The settings of a database's consensus and of its relay, from the node's flags.

use std::sync::Arc;

use calamus_disk::Disk;
use calamus_relay::follow::Follower;
use calamus_relay::serve::{Relay, SeedLimits};
use calamus_replication::leader::merger::MergerOptions;
use calamus_replication::leader::merger::WallClock;
use calamus_replication::{Node, NodeConfig};

use crate::config::ServeConfig;
use crate::failure::Failure;

/// The node also looks for its members at `members_at`. Fails if `--reach` is invalid.
pub fn options(
    config: &ServeConfig,
    clock: WallClock,
    members_at: Vec<String>,
) -> Result<NodeConfig, Failure> {
    let defaults = NodeConfig::default();
    let mut options = NodeConfig {
        election_timeout: config.election_timeout(),
        heartbeat_interval: config.heartbeat_interval(),
        // Connecting takes a round trip, which may be nearly as long as the election timeout.
        connect_limit: defaults.connect_limit.max(config.election_timeout().start),
        seed_bytes_per_second: u64::from(config.seed_mib_s) << 20,
        seed_hold_bytes: u64::from(config.seed_hold_mib) << 20,
        reach: config
            .reach()?
            .with_members_at(members_at)
            .with_dialer(config.peers.credentials().dialer().clone()),
        merger: MergerOptions {
            clock,
            ..MergerOptions::default()
        },
        ..defaults
    };
    if let Some(adjust) = &config.overrides.adjust_consensus {
        adjust(&mut options);
    }
    Ok(options)
}

pub fn relay_of(
    node: &Node,
    follower: Option<Arc<Follower>>,
    config: &ServeConfig,
    disk: &Arc<dyn Disk>,
) -> Arc<Relay> {
    let limits = SeedLimits {
        bytes_per_second: u64::from(config.seed_mib_s) << 20,
        hold_bytes: u64::from(config.seed_hold_mib) << 20,
    };
    Relay::new(
        node,
        follower,
        super::replica::directory_of(config, disk),
        limits,
    )
}
