//! Reads all that the directory of a stopped member holds.

use std::fs::{File, TryLockError};
use std::path::Path;

use bytes::Buf;
use calamus_proto::etcd::etcdserverpb::AlarmType;
use calamus_proto::etcd::importpb::Version;
use prost::Message;
use ring::digest::{Context, SHA256};

use super::membership;
use super::offers::Offer;
use super::peers::Peer;
use super::replay::{self, Replay};
use crate::layer::MAX_REVISION;
use crate::snapshot::raft_log::RaftLog;
use crate::snapshot::{Contents, SnapshotError, SnapshotFile};
use crate::store::ImportSize;

/// Why the directory of a member cannot be taken over.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Another process has `db` open for writing.
    #[error("etcd or one of its tools still uses its files")]
    InUse,
    /// A file is unreadable or damaged.
    #[error(transparent)]
    File(#[from] SnapshotError),
    /// The files are intact, but only etcd can tell what they amount to.
    #[error("{0}")]
    Unsettled(&'static str),
}

/// A member of etcd 3.4 to 3.7, with its whole log applied. etcd cannot start on its files while
/// this value exists.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoppedMember {
    /// The id of its cluster in etcd.
    pub cluster_id: u64,
    /// Its own id. It is not among `members` if it was removed.
    pub id: u64,
    /// The members of its cluster.
    pub members: Vec<Peer>,
    /// Why `members` may be wrong, if its files disagree or lack something.
    pub doubt_about_members: Option<String>,
    /// Whether its log has a change of the members that `members` lacks.
    pub is_changing_members: bool,
    /// Whether `etcdutl snapshot restore` has written it, and it has had no leader since.
    pub is_restored: bool,
    /// Whether clients have used the v2 store, which is not read.
    pub has_v2_keys: bool,
    /// Everything but the versions.
    pub contents: Contents,
    /// The bytes of data file that its import needs. The estimate errs upwards.
    pub import_bytes: u64,
    /// How far its log reaches, and the hash of its data.
    pub offer: Offer,
    file: SnapshotFile,
    replayed: Vec<Version>,
}

impl StoppedMember {
    /// Reads the folders `snap` and `wal` from end to end, and changes nothing. `inspect` sees each
    /// version.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(
        snap: &Path,
        wal: &Path,
        mut inspect: impl FnMut(&Version),
    ) -> Result<StoppedMember, ReadError> {
        let file = open_locked(&snap.join("db"))?;
        let standing = file.standing()?;
        let log = RaftLog::read(snap, wal, standing.saved)?;
        if standing.alarms.contains(&AlarmType::Corrupt) && !log.is_restored() {
            return Err(ReadError::Unsettled(replay::CORRUPT));
        }
        // etcd 3.4 stores no term, and does not move the index for a change of the members.
        let applied = match standing.saved.term {
            0 => standing.saved.index.max(log.committed),
            _ => standing.saved.index,
        };
        let membership = membership::read(&standing, &log, applied);

        let contents = file.contents()?;
        let requests = replay::requests(log.unsaved_requests(), &standing, &contents.accounts)
            .map_err(ReadError::Unsettled)?;
        // Each request may take a revision.
        if contents.revision >= MAX_REVISION - requests.len() as i64 {
            return Err(ReadError::Unsettled("its revision is 2^62 or more"));
        }
        let mut replay = Replay::new(contents, requests);
        let mut hash = Context::new(&SHA256);
        let mut size = ImportSize::default();
        let mut visit = |version: &Version| {
            size.add(version);
            inspect(version);
            hash.update(&version.encode_length_delimited_to_vec());
        };
        for version in file.versions() {
            let version = version?;
            visit(&version);
            replay.load(version);
        }
        let (contents, replayed) = replay.run();
        replayed.iter().for_each(visit);

        Ok(StoppedMember {
            cluster_id: log.ids.cluster,
            id: log.ids.member,
            members: membership.members,
            doubt_about_members: membership.doubt,
            is_changing_members: log.member_changes.keys().any(|index| *index > applied),
            is_restored: log.is_restored(),
            has_v2_keys: log.has_v2_keys,
            import_bytes: size.bytes(contents.leases.len()),
            offer: Offer {
                member: log.ids.member,
                term: log.last.term,
                index: log.last.index,
                digest: digest_with(hash, &contents),
            },
            contents,
            file,
            replayed,
        })
    }

    /// As [`SnapshotFile::versions`], followed by those that only the log has.
    pub fn versions(&self) -> impl Iterator<Item = Result<Version, SnapshotError>> {
        let replayed = self.replayed.iter().cloned();
        self.file.versions().chain(replayed.map(Ok))
    }
}

fn open_locked(path: &Path) -> Result<SnapshotFile, ReadError> {
    let file = File::open(path).map_err(SnapshotError::Io)?;
    match file.try_lock_shared() {
        Ok(()) => Ok(SnapshotFile::open(file)?),
        Err(TryLockError::WouldBlock) => Err(ReadError::InUse),
        Err(TryLockError::Error(error)) => Err(SnapshotError::Io(error).into()),
    }
}

fn digest_with(mut hash: Context, contents: &Contents) -> u64 {
    hash.update(&contents.revision.to_be_bytes());
    hash.update(&contents.compacted.to_be_bytes());
    hash.update(&contents.accounts.encode_length_delimited_to_vec());
    for lease in &contents.leases {
        hash.update(&lease.encode_length_delimited_to_vec());
    }
    hash.finish().as_ref().get_u64()
}
