//! Brings the backups up to date from which a new database begins.
//!
//! A moment after the newest backup is only in the journal of its database. If that database is in
//! this cluster, the node that restores asks it for an increment first.

use std::sync::Arc;
use std::time::Duration;

use calamus_engine::backup::RestorableRange;
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::backup_event::Event;
use calamus_proto::v1::{DatabaseSource, RunBackupRequest, RunKind};
use tokio::time::{Instant, sleep};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use super::jobs::{Problem, blocking};
use super::{Copies, TICK};
use crate::backups::{CATCH_UP_METADATA, folders, restore};
use crate::catalog::{Entry, EntryRules, State};
use crate::peer::Peers;

/// How long the database may be unable to begin the backup. It may have to open and to elect.
const PATIENCE: Duration = Duration::from_secs(60);
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// How to call a database.
struct Way {
    peers: Peers,
    addresses: Vec<String>,
}

impl Copies {
    /// Returns the source to restore for the entry `new`.
    pub(super) async fn bring_up_to_date(
        self: &Arc<Self>,
        new: &Entry,
        mut source: DatabaseSource,
    ) -> Result<DatabaseSource, Problem> {
        let is_undo = new.rewind.as_ref().is_some_and(|rewind| rewind.is_undo);
        if !is_undo && !self.is_after_backups(new, &source).await? {
            return Ok(source);
        }
        let end_txn = self.take_increment(new, &source).await.map_err(|why| {
            format!("the backups lack that moment, and no new one could be taken: {why}")
        })?;

        let Some(end_txn) = end_txn else {
            return Ok(source);
        };
        let newest = self.newest_range(&source).await?;
        let Some(range) = newest.filter(|range| range.last_txn >= end_txn) else {
            let why = format!(
                "its database has been backed up to `{}`, but the node {} does not find that backup \
                 there; give all nodes one location for that target",
                source.target, self.this.name
            );
            return Err(why.into());
        };

        // A database without new commits gets no increment, and its last state has lasted until now.
        if source
            .to_time_micros
            .is_some_and(|micros| range.until_micros < micros)
        {
            source.to_time_micros = None;
            source.to_txn = Some(range.last_txn);
        }
        Ok(source)
    }

    /// Whether the moment of `source` is after its newest backup, and a new one could cover it.
    async fn is_after_backups(
        self: &Arc<Self>,
        new: &Entry,
        source: &DatabaseSource,
    ) -> Result<bool, Problem> {
        if !source.backup.is_empty() || self.way_to(new, source).is_none() {
            return Ok(false);
        }
        let Some(newest) = self.newest_range(source).await? else {
            return Ok(false);
        };
        let is_later = |micros: u64| newest.until_micros < micros && micros <= self.now_micros();
        let lacks_txn = source.to_txn.is_some_and(|txn_id| newest.last_txn < txn_id);
        Ok(source.to_time_micros.is_some_and(is_later) || lacks_txn)
    }

    async fn newest_range(
        &self,
        source: &DatabaseSource,
    ) -> Result<Option<RestorableRange>, Problem> {
        let targets = self.default.targets.borrow().clone();
        let source = source.clone();
        let list = move || restore::newest_range(&source, &targets);
        blocking(move || list().map_err(|failure| failure.to_line())).await
    }

    /// `None` unless the database of `source` can run. A dropped one runs only for a rewind.
    fn way_to(&self, new: &Entry, source: &DatabaseSource) -> Option<Way> {
        let peers = Peers::of(&self.default.node);
        let through_this_node = |peers| Way {
            peers,
            addresses: self.address_of(&self.this.name).into_iter().collect(),
        };
        if source.database == DEFAULT_DATABASE {
            return Some(through_this_node(peers));
        }
        let (_, id) = folders::parse(&source.database)?;
        let catalog = self.store.applied();
        let entry = catalog.get(id)?;
        if entry.backup_folder() != source.database {
            return None;
        }
        if entry.state() == State::Ready {
            let credentials = peers.credentials().clone().for_database(&entry.name);
            return Some(through_this_node(Peers::new(credentials)));
        }
        if !entry.is_kept() || new.rewind.is_none() {
            return None;
        }
        let holders = entry.wanted().map(|holder| self.address_of(&holder.node));
        Some(Way {
            peers: self.peers_of(entry),
            addresses: holders.flatten().collect(),
        })
    }

    /// Returns the last transaction that the backups then have, if the database has said so.
    async fn take_increment(
        self: &Arc<Self>,
        new: &Entry,
        source: &DatabaseSource,
    ) -> Result<Option<u64>, String> {
        let began = Instant::now();
        let mut why = "its database is gone".to_owned();
        // The way is looked up again, so that no other database answers under the same name.
        while let Some(way) = self.way_to(new, source) {
            for address in &way.addresses {
                match run_backup(&way.peers, address, &source.target).await {
                    Ok(end_txn) if self.way_to(new, source).is_some() => return Ok(end_txn),
                    Ok(_) => {}
                    Err(error) if error.code() == Code::FailedPrecondition => {
                        return Err(error.message().to_owned());
                    }
                    Err(error) => error.message().clone_into(&mut why),
                }
            }
            if began.elapsed() > PATIENCE || self.is_stopping() {
                break;
            }
            // A continuous backup keeps others out, but covers the moment itself.
            let has_moment = source.to_time_micros.is_some() || source.to_txn.is_some();
            if has_moment && matches!(self.is_after_backups(new, source).await, Ok(false)) {
                return Ok(None);
            }
            sleep(TICK).await;
        }
        Err(why)
    }
}

async fn run_backup(peers: &Peers, address: &str, target: &str) -> Result<Option<u64>, Status> {
    let message = RunBackupRequest {
        target: target.to_owned(),
        kind: RunKind::Incremental.into(),
        ..RunBackupRequest::default()
    };
    let channel = peers.channel(address, CONNECT_LIMIT).await?;
    let mut request = peers.credentials().request(&channel, message).await?;
    let metadata = request.metadata_mut();
    metadata.insert(CATCH_UP_METADATA, AsciiMetadataValue::from_static("1"));
    let mut events = BackupClient::new(channel).run(request).await?.into_inner();
    let mut end_txn = None;
    while let Some(message) = events.message().await? {
        if let Some(Event::Done(done)) = message.event {
            end_txn = done.backup.map(|backup| backup.end_txn);
        }
    }
    Ok(end_txn)
}
