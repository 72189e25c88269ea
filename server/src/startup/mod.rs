//! Opening or making a node's directory.
//!
//! Contract: whatever is wrong (directory, flags, addresses, a second process, another cluster) is an error that names
//! it, says why and what to do next; nothing is changed by a start that fails so.
//!
//! Order: look at the directory; then, for a database that is there: refuse a copy (see `home`), open it (which takes its
//! lock), check the flags against it, ask where the node was whether it runs there, and listen; only then note the addresses
//! and where the directory is. The consensus is not started before all of that. For
//! a new one: listen, ask the cluster that is to be joined, write `first-start` and `home`, make the database. One that is
//! damaged beyond opening becomes a new one if the other nodes can fill it: see [`refill`].

pub mod cluster_file;
pub mod directory;
mod existing;
pub mod first_start;
pub mod home;
pub mod join;
pub mod listen;
mod open_error;
pub mod refill;
pub mod small_file;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::env::Disk;
use calamus_engine::ids::{ClusterId, DatabaseId, RaftId};
use calamus_engine::{Engine, EngineOptions, NodeIdentity};
use tracing::info;

use crate::config::{JoinAs, NodeConfig};
use crate::failure::{Exit, Failure};
use crate::planted;
pub use directory as place;
use directory::Place;
use existing::{Existing, open_existing};
use first_start::{FirstStart, How};
use listen::Listening;

/// What the small files that a start writes take at most, in bytes: a full disk must not keep a node from starting.
const SMALL_FILES_BYTES: u64 = 64 << 10;

/// A node's storage, open, and its socket, listening.
pub struct Opened {
    /// The disk it is on.
    pub disk: Arc<dyn Disk>,
    /// The storage.
    pub engine: Engine,
    /// The socket.
    pub listening: Listening,
    /// What is still to do before the node is a member, if anything.
    pub first_start: Option<FirstStart>,
}

/// Opens or makes the directory of `config`.
pub async fn open(config: &NodeConfig, disk: Arc<dyn Disk>) -> Result<Opened, Failure> {
    directory::must_be_writable(&config.dir)?;
    // Without `home` the directory may be a copy. A refill is safe even then: it votes under a new raft id.
    let home = || home::damage(&*disk, &config.dir).filter(|_| !config.directory_was_moved);
    if let Some(damage) = crate::process::restart::damage_before().or_else(home) {
        refill::try_to_begin(config, &*disk, &damage).await;
    }
    refill::go_on(&*disk, &config.dir)?;
    let damage = match directory::look(&*disk, &config.dir)? {
        Place::Database => match open_existing(config, Arc::clone(&disk)).await? {
            Existing::Opened(opened) => return Ok(*opened),
            Existing::Damaged(why) => why,
        },
        Place::Lost => "its node.meta is gone".to_owned(),
        Place::New => {
            let planned = plan_new(config, None)?;
            return make_new(config, disk, planned).await;
        }
        Place::Unfinished(found) => {
            info!(dir = %config.dir.display(), "an earlier first start was cut off; going on with it");
            directory::clear_unfinished(&*disk, &config.dir).map_err(|error| cannot_make(&config.dir, &error))?;
            let planned = plan_new(config, Some(found))?;
            return make_new(config, disk, planned).await;
        }
    };
    let again = refill::begin(config, &*disk, &damage).await?;
    make_new(config, disk, plan_new(config, Some(again))?).await
}

fn patience(config: &NodeConfig) -> Duration {
    Duration::from_secs(u64::from(config.join_wait_s))
}

fn options(config: &NodeConfig) -> Result<EngineOptions, Failure> {
    let mut options = EngineOptions::default();
    options.recheck_pages = true;
    options.space = config.space()?;
    options.checkpoint_journal_bytes = u64::from(config.checkpoint_mib) << 20;
    options.version_bytes_limit = (config.versions_mib as usize) << 20;
    options.retention_bytes = u64::from(config.retention_mib) << 20;
    options.scrub_bytes_per_second = u64::from(config.scrub_mib_s) << 20;
    options.scrub_pass = Duration::from_secs(config.scrub_pass_s.into());
    options.split_percent = planted::split_percent().unwrap_or(options.split_percent);
    Ok(options)
}

/// What a first start needs, from the flags and, where they are silent, from an earlier attempt.
struct Planned {
    name: String,
    listen: crate::config::Endpoint,
    advertise: Option<crate::config::Endpoint>,
    how: How,
    join_as: Option<JoinAs>,
    again: bool,
}

fn plan_new(config: &NodeConfig, earlier: Option<FirstStart>) -> Result<Planned, Failure> {
    let missing = |flag: &str| {
        Failure::new(
            format!("{flag} is missing"),
            format!("{} holds no database yet, so this is the first start of a node", config.dir.display()),
            "a first start is `calamus serve --dir DIR --name NAME --listen HOST:PORT`, with --bootstrap for a new \
             cluster or --join HOST:PORT for one that is there; if there should be a database, check --dir",
        )
    };
    let kept = |text: &str| text.parse::<crate::config::Endpoint>().ok();
    let how = match (config.hosts().first(), config.bootstrap, &earlier) {
        // The flags are left over from its first start.
        (_, _, Some(earlier)) if earlier.again => earlier.how.clone(),
        (Some(host), true, _) => {
            return Err(Failure::new(
                "--bootstrap and --join contradict each other",
                format!(
                    "{} holds no database yet: is it to make a new cluster, or to join that of {host}?",
                    config.dir.display()
                ),
                "leave one of them out (they may also come from CALAMUS_BOOTSTRAP and CALAMUS_JOIN)",
            )
            .with_exit(Exit::Usage));
        }
        (Some(host), _, _) => How::Join(host.to_string()),
        (None, true, _) => How::Bootstrap,
        (None, false, Some(earlier)) => earlier.how.clone(),
        (None, false, None) => return Err(missing("--bootstrap or --join")),
    };
    let again = earlier.as_ref().is_some_and(|found| found.again);
    let name = config.name.clone().or_else(|| earlier.as_ref().map(|found| found.name.clone()));
    let listen = config.listen.clone().or_else(|| earlier.as_ref().and_then(|found| kept(&found.listen)));
    let advertise = config.advertise.clone().or_else(|| {
        let found = earlier.as_ref().filter(|_| config.listen.is_none())?;
        kept(&found.advertise)
    });
    Ok(Planned {
        name: name.ok_or_else(|| missing("--name"))?,
        listen: listen.ok_or_else(|| missing("--listen"))?,
        advertise,
        how,
        join_as: config.join_as.filter(|_| !again).or_else(|| earlier.as_ref().and_then(|found| found.join_as)),
        again,
    })
}

fn cannot_make(dir: &Path, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(
        format!("cannot make a database in {}", dir.display()),
        error,
        "check the permissions and the free space there, or choose another --dir",
    )
}

async fn make_new(config: &NodeConfig, disk: Arc<dyn Disk>, planned: Planned) -> Result<Opened, Failure> {
    let dir = &config.dir;
    let options = options(config)?;
    let listening = listen::bind(&planned.listen, planned.advertise.as_ref())?;
    // 0 would read as "none" in messages.
    let mut raft_id = rand::random_range(1..=u64::MAX);
    let mut how = planned.how;
    let (cluster_id, database_id) = match &mut how {
        How::Bootstrap => (rand::random::<u128>(), rand::random::<u128>()),
        How::Join(host) => {
            let joined = if planned.again {
                refill::ask(config, &*disk, host).await?
            } else {
                join::ask_all(&others(config, host, &listening)?, patience(config)).await?
            };
            listen::check_reach(&listening, &joined)?;
            host.clone_from(&joined.host);
            join::check_name(&joined, &planned.name, None)?;
            if planted::raft_id_is_kept() {
                let old = joined.members.iter().find(|member| member.name == planned.name);
                raft_id = old.map_or(raft_id, |old| old.raft_id);
            }
            (joined.cluster_id, joined.database_id)
        }
    };
    let first_start = FirstStart {
        name: planned.name,
        listen: listening.listen.clone(),
        advertise: listening.advertise.clone(),
        how,
        join_as: planned.join_as,
        again: planned.again,
    };
    let identity = NodeIdentity {
        cluster_id: ClusterId(cluster_id),
        raft_id: RaftId(raft_id),
        name: first_start.name.clone(),
        listen: first_start.listen.clone(),
        advertise: first_start.advertise.clone(),
    };
    disk.create_dir_all(dir).map_err(|error| cannot_make(dir, &error))?;
    first_start.write(&*disk, dir).map_err(|error| cannot_make(dir, &error))?;
    // Before node.meta is there: no database is ever without it.
    home::remember(&*disk, dir)?;
    let engine = Engine::create(disk.clone(), dir, &identity, DatabaseId(database_id), options)
        .map_err(|error| open_error::explain(dir, &error))?;
    info!(name = identity.name, raft_id = format!("{:016x}", identity.raft_id.0), cluster = %identity.cluster_id, "made a new node");
    Ok(Opened { disk, engine, listening, first_start: Some(first_start) })
}

/// Refuses the directory of another node than the one that is to start.
fn check_name(config: &NodeConfig, remembered: &str) -> Result<(), Failure> {
    match &config.name {
        Some(name) if name != remembered => Err(Failure::new(
            format!("{} is the directory of {remembered}, not of {name}", config.dir.display()),
            "a directory belongs to one node for ever",
            "leave --name out, or give --dir the directory of that node",
        )),
        _ => Ok(()),
    }
}

/// Whom to ask for the cluster: who is named now, or else at an earlier start that was cut off.
fn hosts(config: &NodeConfig, earlier: Option<&str>) -> Vec<String> {
    let named = config.hosts();
    if named.is_empty() { earlier.map(str::to_owned).into_iter().collect() } else { named }
}

/// The same for a first start, without this node: all nodes may be started with one list.
fn others(config: &NodeConfig, earlier: &str, listening: &Listening) -> Result<Vec<String>, Failure> {
    let mut hosts = hosts(config, Some(earlier));
    hosts.retain(|host| *host != listening.listen && *host != listening.advertise);
    if hosts.is_empty() {
        return Err(Failure::new(
            "this node cannot join itself",
            format!("--join names no other address than {}, where this node is", listening.advertise),
            "say where another node of the cluster is; for a new cluster, say --bootstrap in place of --join",
        ));
    }
    Ok(hosts)
}
