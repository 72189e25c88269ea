//! Reads etcd's records from a snapshot.

use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use calamus_disk::ids::NEVER_REACHED;
use calamus_proto::etcd::etcdserverpb::{AlarmMember, AlarmType};
use calamus_proto::etcd::{authpb, importpb, mvccpb};
use prost::Message;

use super::bolt_reader::{BoltReader, Bucket, Entry};
use super::error::{SnapshotError, damaged};
use super::raft_log::{EntryId, MemberIds};
use super::schema::{self, Position};
use super::v2_store::parse_id;
use super::{Contents, checksum, placeholder};

/// A snapshot of etcd 3.4 to 3.7, or the `db` file of a stopped member. It is read piece by piece,
/// so it must not change while it is open.
#[derive(Debug)]
pub struct SnapshotFile {
    bolt: BoltReader,
    versions: Bucket,
}

/// What a `db` file says about its member and its cluster.
#[derive(Default)]
pub(crate) struct Standing {
    /// The last entry of the log that it holds. etcd 3.4 stores no term.
    pub saved: EntryId,
    pub auth_revision: u64,
    pub alarms: Vec<AlarmType>,
    /// JSON.
    pub members: Vec<Bytes>,
    pub removed_members: Vec<u64>,
    /// See [`schema::CONF_STATE`].
    pub member_ids: Option<MemberIds>,
    /// The 5 of a cluster that runs as version 3.5, or 0 before the cluster has agreed on one.
    pub minor_version: u32,
}

impl SnapshotFile {
    /// Opens `file`, whatever its position. If it ends with a SHA-256, all of it is read to verify
    /// that.
    ///
    /// Fails if the file cannot be read, is not a database of etcd, is cut off, or does not match
    /// its hash. In a file without a hash, other damage shows only when that part is read, and
    /// changed bytes within a value never do.
    pub fn open(file: File) -> Result<Self, SnapshotError> {
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(SnapshotError::NotAFile);
        }
        let length = metadata.len();
        let bolt = BoltReader::open(file, length)?;
        match length % checksum::SECTOR {
            0 => {}
            checksum::LENGTH => verify(bolt.file(), length - checksum::LENGTH)?,
            extra => {
                return Err(damaged(format!(
                    "it ends with {extra} bytes that are neither a page nor a SHA-256"
                )));
            }
        }
        if bolt.bucket(placeholder::MARK)?.is_some() {
            return Err(SnapshotError::NotASnapshot {
                reason: "it is the placeholder of a member that runs Calamus",
            });
        }
        match (bolt.bucket(schema::VERSIONS)?, bolt.bucket(schema::META)?) {
            (Some(versions), Some(_)) => Ok(Self { bolt, versions }),
            _ => Err(SnapshotError::NotASnapshot {
                reason: "it is a bbolt database without etcd's buckets",
            }),
        }
    }

    /// Reads everything but the versions. Users and roles come in the order of their names.
    ///
    /// Fails if the file cannot be read, is damaged, or comes from another major version of etcd.
    pub fn contents(&self) -> Result<Contents, SnapshotError> {
        let mut compacted = 0;
        for entry in self.entries(schema::META)? {
            let Entry { key, value, .. } = entry?;
            match &key[..] {
                schema::COMPACTION_FINISHED | schema::COMPACTION_SCHEDULED => {
                    compacted = compacted.max(position(&value)?.revision);
                }
                // It is empty in the middle of an upgrade.
                schema::STORAGE_VERSION if !value.is_empty() && !value.starts_with(b"3.") => {
                    let version = value[..value.len().min(20)].escape_ascii();
                    return Err(SnapshotError::Unsupported {
                        reason: format!("was written by etcd {version}"),
                    });
                }
                _ => {}
            }
        }
        let newest = match self.bolt.last(&self.versions)? {
            Some(entry) => position(&entry.key)?.revision,
            None => 0,
        };
        let mut enabled = false;
        for entry in self.entries(schema::AUTH)? {
            let Entry { key, value, .. } = entry?;
            if key == schema::AUTH_ENABLED {
                enabled = match value[..] {
                    [0] => false,
                    [1] => true,
                    _ => return Err(damaged("authentication is neither on nor off")),
                };
            }
        }
        let leases = self.records(schema::LEASES, |lease: &importpb::Lease, key| {
            key == lease.id.to_be_bytes()
        })?;
        let users = self.records(schema::USERS, |user: &authpb::User, key| user.name == key)?;
        let roles = self.records(schema::ROLES, |role: &authpb::Role, key| role.name == key)?;
        let accounts = importpb::Accounts {
            enabled,
            users,
            roles,
        };
        Ok(Contents {
            revision: newest.max(compacted).max(1),
            compacted,
            leases,
            accounts,
        })
    }

    /// Every put and delete that the file holds, in ascending order of revision and `sub`.
    ///
    /// An item fails if the file cannot be read or is damaged there. It is then the last.
    pub fn versions(&self) -> impl Iterator<Item = Result<importpb::Version, SnapshotError>> {
        let mut previous = None;
        let mut failed = false;
        let entries = self.bolt.entries(&self.versions);
        let versions = entries
            .filter_map(move |entry| entry.and_then(|it| version(it, &mut previous)).transpose());
        versions
            .take_while(move |version| {
                let follows_failure = failed;
                failed = version.is_err();
                !follows_failure
            })
            .fuse()
    }

    pub(crate) fn standing(&self) -> Result<Standing, SnapshotError> {
        let mut standing = Standing::default();
        for entry in self
            .entries(schema::META)?
            .chain(self.entries(schema::AUTH)?)
        {
            let Entry { key, value, .. } = entry?;
            if key == schema::CONF_STATE {
                let ids = serde_json::from_slice(&value);
                standing.member_ids = Some(ids.map_err(|_| damaged("`confState` is malformed"))?);
            }
            let number = match &key[..] {
                schema::CONSISTENT_INDEX => &mut standing.saved.index,
                schema::TERM => &mut standing.saved.term,
                schema::AUTH_REVISION => &mut standing.auth_revision,
                _ => continue,
            };
            let malformed = |_| damaged(format!("`{}` is malformed", key.escape_ascii()));
            *number = u64::from_be_bytes(value[..].try_into().map_err(malformed)?);
        }
        for entry in self.entries(schema::ALARMS)? {
            let alarm =
                AlarmMember::decode(entry?.key).map_err(|_| damaged("an alarm is malformed"))?;
            standing.alarms.push(alarm.alarm());
        }
        for entry in self.entries(schema::MEMBERS)? {
            standing.members.push(entry?.value);
        }
        for entry in self.entries(schema::REMOVED_MEMBERS)? {
            standing.removed_members.extend(parse_id(&entry?.key));
        }
        for entry in self.entries(schema::CLUSTER)? {
            let Entry { key, value, .. } = entry?;
            if key == schema::CLUSTER_VERSION {
                standing.minor_version = minor_version(&value)
                    .ok_or_else(|| damaged("the version of its cluster is malformed"))?;
            }
        }
        Ok(standing)
    }

    /// None if the bucket is missing.
    fn entries(
        &self,
        name: &str,
    ) -> Result<impl Iterator<Item = Result<Entry, SnapshotError>>, SnapshotError> {
        let bucket = self.bolt.bucket(name)?;
        let walk = bucket.map(|bucket| self.bolt.entries(&bucket));
        Ok(walk.into_iter().flatten())
    }

    fn records<T: Message + Default>(
        &self,
        bucket: &str,
        has_key: fn(&T, &[u8]) -> bool,
    ) -> Result<Vec<T>, SnapshotError> {
        let decode = |Entry { key, value, .. }| {
            let record = T::decode(value).ok().filter(|record| has_key(record, &key));
            record.ok_or_else(|| damaged(format!("a record in the bucket `{bucket}` is malformed")))
        };
        self.entries(bucket)?
            .map(|entry| entry.and_then(decode))
            .collect()
    }
}

fn minor_version(version: &[u8]) -> Option<u32> {
    str::from_utf8(version)
        .ok()?
        .split('.')
        .nth(1)?
        .parse()
        .ok()
}

/// Compares the hash of the first `length` bytes with what follows them.
fn verify(file: &File, length: u64) -> Result<(), SnapshotError> {
    let mut stored = [0; checksum::LENGTH as usize];
    file.read_exact_at(&mut stored, length)?;
    if checksum::of(file, length)?.as_ref() == stored {
        Ok(())
    } else {
        Err(SnapshotError::Checksum)
    }
}

fn position(bytes: &[u8]) -> Result<Position, SnapshotError> {
    Position::decode(bytes).ok_or_else(|| damaged("a revision is malformed"))
}

/// `None` for an entry that only raises the revision.
fn version(
    entry: Entry,
    previous: &mut Option<(i64, u32)>,
) -> Result<Option<importpb::Version>, SnapshotError> {
    let Position {
        revision,
        sub,
        deleted,
    } = position(&entry.key)?;
    let bad = || damaged(format!("change {sub} of revision {revision} is malformed"));
    if revision == 0 || *previous == Some((revision, sub)) {
        return Err(bad());
    }
    *previous = Some((revision, sub));
    if entry.value.is_empty() && !deleted {
        return Ok(None);
    }
    let mut kv = mvccpb::KeyValue::decode(entry.value)
        .ok()
        .filter(|kv| !kv.key.is_empty())
        .ok_or_else(bad)?;
    if deleted {
        kv = mvccpb::KeyValue {
            key: kv.key,
            mod_revision: revision,
            ..Default::default()
        };
    } else if kv.mod_revision != revision
        || !(1..=revision).contains(&kv.create_revision)
        || !(1..NEVER_REACHED.cast_signed()).contains(&kv.version)
    {
        return Err(bad());
    }
    Ok(Some(importpb::Version {
        sub,
        deleted,
        kv: Some(kv),
    }))
}
