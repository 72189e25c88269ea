//! The start of a node whose database is there: it is opened, and must be where and what the flags say.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::env::Disk;
use calamus_engine::ids::ClusterId;
use calamus_engine::{Engine, NodeIdentity};
use tracing::{info, warn};

use super::first_start::{FirstStart, How};
use super::listen::{self, Listening};
use super::{Opened, SMALL_FILES_BYTES, cannot_make, check_name, home, hosts, join, open_error, options, patience};
use crate::config::Endpoint;
use crate::config::NodeConfig;
use crate::failure::Failure;
use crate::peer;

/// How long whoever is at the address of a node that starts has to answer.
const TWIN_LIMIT: Duration = Duration::from_secs(2);

/// What became of a directory with a database.
pub enum Existing {
    Opened(Box<Opened>),
    /// It is damaged beyond opening; why.
    Damaged(String),
}

/// Opens the database of `config`.
pub async fn open_existing(config: &NodeConfig, disk: Arc<dyn Disk>) -> Result<Existing, Failure> {
    let dir = &config.dir;
    home::check(&*disk, dir, config.directory_was_moved)?;
    let engine = match Engine::open(disk.clone(), dir, options(config)?) {
        Ok((engine, _)) => engine,
        Err(error) if open_error::is_damage(&error) => return Ok(Existing::Damaged(error.to_string())),
        Err(error) => return Err(open_error::explain(dir, &error)),
    };
    engine.keep_free(SMALL_FILES_BYTES);
    let opened = check_and_listen(config, &disk, &engine).await;
    if opened.is_err() {
        engine.close();
    }
    let (listening, first_start) = opened?;
    Ok(Existing::Opened(Box::new(Opened { disk, engine, listening, first_start })))
}

/// Checks the flags against what the directory remembers, and listens.
async fn check_and_listen(
    config: &NodeConfig,
    disk: &Arc<dyn Disk>,
    engine: &Engine,
) -> Result<(Listening, Option<FirstStart>), Failure> {
    let dir = &config.dir;
    let identity = engine.identity();
    check_name(config, &identity.name)?;
    let mut first_start = FirstStart::read(&**disk, dir).map_err(|error| cannot_make(dir, &error))?;
    let unfinished = first_start.as_ref().and_then(|found| match &found.how {
        How::Join(host) => Some(host.as_str()),
        How::Bootstrap => None,
    });
    let hosts = hosts(config, unfinished);
    if !hosts.is_empty() {
        // Who goes on with a first start by --dir alone may have been a member for long.
        let must_answer = !config.hosts().is_empty() && first_start.is_some();
        let host = check_cluster(config, &identity, &hosts, must_answer).await?;
        if let (Some(host), true, Some(found)) = (host, must_answer, &mut first_start) {
            found.how = How::Join(host);
        }
    }
    if first_start.is_none() && config.bootstrap {
        info!("the node is a member already: --bootstrap has no effect");
    }
    let remembered = |text: &str| {
        let parsed = text.parse::<Endpoint>();
        parsed.map_err(|why| Failure::new("cannot use the address in node.meta", why, "give --listen"))
    };
    let listen = config.listen.clone().map_or_else(|| remembered(&identity.listen), Ok)?;
    let advertise = match (&config.advertise, &config.listen) {
        (Some(given), _) => Some(given.clone()),
        (None, Some(_)) => None,
        (None, None) => Some(remembered(&identity.advertise)?),
    };
    // Before this one listens: it would find itself.
    refuse_twin(dir, &identity).await?;
    let listening = listen::bind(&listen, advertise.as_ref())?;
    home::remember(&**disk, dir)?;
    if listening.advertise != identity.advertise || listening.listen != identity.listen {
        engine
            .set_addresses(&listening.listen, &listening.advertise)
            .map_err(|error| Failure::new("cannot note the new addresses", error, "check the disk"))?;
    }
    Ok((listening, first_start))
}

/// Refuses to start a node that runs where it was: then this directory is a copy of its directory. `home` does not see that of a
/// machine that was copied as a whole.
async fn refuse_twin(dir: &Path, identity: &NodeIdentity) -> Result<(), Failure> {
    let old = &identity.advertise;
    let Ok(answer) = peer::status(old, false, TWIN_LIMIT).await else { return Ok(()) };
    if answer.node.is_none_or(|node| node.raft_id != identity.raft_id.0) {
        return Ok(());
    }
    Err(Failure::new(
        format!("{} is a copy of the directory of a node that runs", dir.display()),
        format!("{} runs at {old}, under the same raft id {:016x}", identity.name, identity.raft_id.0),
        format!(
            "to go on with {} here, stop that process first; another node needs a directory, a --name and a --join of its own",
            identity.name
        ),
    ))
}

/// Refuses a directory of one cluster that is to join another; who of `hosts` is in this one. A node that is a member already
/// may start without the others, so their silence is no error; and an old address that another cluster has by now is none
/// where another one answers for this.
async fn check_cluster(
    config: &NodeConfig,
    identity: &NodeIdentity,
    hosts: &[String],
    must_answer: bool,
) -> Result<Option<String>, Failure> {
    let patience = if must_answer { patience(config) } else { Duration::ZERO };
    let asked = join::ask_for(hosts, patience, Some(identity.cluster_id)).await;
    let joined = match asked {
        Ok(joined) => joined,
        Err(failure) if must_answer => return Err(failure),
        Err(failure) => {
            info!(hosts = hosts.join(", "), %failure, "no node after --join answers yet; starting without them");
            return Ok(None);
        }
    };
    if joined.cluster_id == identity.cluster_id.0 {
        return Ok(Some(joined.host));
    }
    let dir = &config.dir;
    if !must_answer && !joined.silent.is_empty() {
        // One of those may be of this cluster, and not run yet. No message to the other cluster is taken there.
        warn!(
            host = joined.host,
            silent = joined.silent.join(", "),
            "a node after --join belongs to another cluster now, and others do not answer yet; starting without them"
        );
        return Ok(None);
    }
    Err(Failure::new(
        format!("{} is a directory of another cluster", dir.display()),
        format!(
            "it belongs to cluster {}, and {} to cluster {}",
            identity.cluster_id,
            joined.host,
            ClusterId(joined.cluster_id)
        ),
        "give --dir a new directory to join that cluster, or leave --join out to start this node in its own",
    ))
}
