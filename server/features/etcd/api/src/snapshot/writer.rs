//! Writes etcd's records as a snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;

use calamus_proto::etcd::{importpb, mvccpb};
use prost::Message;

use super::bolt_writer::{BoltWriter, invalid};
use super::schema::{self, Position};
use super::{Contents, checksum};

/// bbolt reads it from the file, so it suits every machine.
pub(super) const PAGE_SIZE: usize = 4096;

/// The storage version in a snapshot file. etcd 3.6 refuses to start on a file of a later version.
/// etcd 3.7 has the same schema, and upgrades the number by itself.
pub(crate) const FILE_VERSION: &str = "3.6.0";

/// Writes a snapshot that etcd 3.4 to 3.7 can restore. It holds only a few pages in memory.
/// After an error, the file is of no use.
pub struct SnapshotWriter<F = File> {
    bolt: BoltWriter<F>,
    /// Revision and `sub` of the last version.
    last: (i64, u32),
}

impl SnapshotWriter {
    /// Replaces what `file` holds. It must be open for reading and writing, and not for appending.
    pub fn new(file: File) -> Self {
        Self::with_page_size(file, PAGE_SIZE)
    }

    /// Completes the database and appends its SHA-256. Returns the file, positioned at its start
    /// and not synced.
    ///
    /// Fails if the file cannot be written or read, or with [`io::ErrorKind::InvalidInput`] if a
    /// version or the compaction is above `contents.revision`, or the name of a user or role is
    /// empty or longer than 32 KiB.
    pub fn finish(mut self, contents: &Contents) -> io::Result<File> {
        self.end_buckets(contents)?;
        let (mut file, length) = self.bolt.finish()?;
        file.write_all_at(checksum::of(&file, length)?.as_ref(), length)?;
        file.rewind()?;
        Ok(file)
    }
}

impl<F: FileExt> SnapshotWriter<F> {
    pub(super) fn with_page_size(file: F, page_size: usize) -> Self {
        Self {
            bolt: BoltWriter::new(file, page_size),
            last: (0, u32::MAX),
        }
    }

    /// Adds a put or a delete.
    ///
    /// Fails if the file cannot be written, or with [`io::ErrorKind::InvalidInput`] if `version`
    /// has no key or does not follow the one before it in revision and `sub`.
    pub fn push(&mut self, version: &importpb::Version) -> io::Result<()> {
        let Some(kv) = version.kv.as_ref().filter(|kv| !kv.key.is_empty()) else {
            return Err(invalid("a version without a key".into()));
        };
        let revision = kv.mod_revision;
        let sub = version.sub;
        let deleted = version.deleted;
        if (revision, sub) <= self.last {
            return Err(invalid(format!(
                "change {sub} of revision {revision} out of order"
            )));
        }
        self.last = (revision, sub);
        let value = if deleted {
            let tombstone = mvccpb::KeyValue {
                key: kv.key.clone(),
                ..Default::default()
            };
            tombstone.encode_to_vec()
        } else {
            kv.encode_to_vec()
        };
        let position = Position {
            revision,
            sub,
            deleted,
        };
        self.bolt.push(&position.encode(), &value)
    }

    /// As [`SnapshotWriter::finish`], without the hash. Returns the length of the database.
    pub(super) fn finish_pages(mut self, contents: &Contents) -> io::Result<u64> {
        self.end_buckets(contents)?;
        let (_, length) = self.bolt.write_rest()?;
        Ok(length)
    }

    fn end_buckets(&mut self, contents: &Contents) -> io::Result<()> {
        let Contents {
            revision,
            compacted,
            leases,
            accounts,
        } = contents;
        let highest = self.last.0.max(*compacted);
        if highest > *revision {
            return Err(invalid(format!(
                "revision {highest} when the current one is {revision}"
            )));
        }
        // Also if the compaction would imply the revision: `snapshot status` and `--bump-revision`
        // look only here.
        if *revision > self.last.0.max(1) {
            self.bolt
                .push(&Position::start_of(*revision).encode(), &[])?;
        }
        self.bolt.end_bucket(schema::VERSIONS)?;

        let mut meta = vec![(schema::STORAGE_VERSION, FILE_VERSION.as_bytes().to_vec())];
        if *compacted > 0 {
            for key in [schema::COMPACTION_FINISHED, schema::COMPACTION_SCHEDULED] {
                meta.push((key, Position::start_of(*compacted).encode()));
            }
        }
        self.bucket(schema::META, meta)?;
        self.bucket(
            schema::LEASES,
            leases
                .iter()
                .map(|lease| (lease.id.to_be_bytes(), lease.encode_to_vec())),
        )?;
        self.accounts(accounts)?;
        for name in schema::CLUSTER_BUCKETS {
            self.bolt.end_bucket(name)?;
        }
        Ok(())
    }

    fn accounts(&mut self, accounts: &importpb::Accounts) -> io::Result<()> {
        let importpb::Accounts {
            enabled,
            mut users,
            mut roles,
        } = accounts.clone();
        // etcd finds a user's roles and a role's permissions by binary search.
        for user in &mut users {
            user.roles.sort_unstable();
        }
        for role in &mut roles {
            role.key_permission.sort_by(|a, b| a.key.cmp(&b.key));
        }
        // To etcd, a token of auth revision 0 is no token.
        let auth = [
            (schema::AUTH_ENABLED, vec![enabled.into()]),
            (schema::AUTH_REVISION, 1u64.to_be_bytes().into()),
        ];
        self.bucket(schema::AUTH, auth)?;
        self.bucket(
            schema::USERS,
            users.iter().map(|user| (&user.name, user.encode_to_vec())),
        )?;
        self.bucket(
            schema::ROLES,
            roles.iter().map(|role| (&role.name, role.encode_to_vec())),
        )
    }

    /// Writes a whole bucket from entries in any order.
    fn bucket<K: AsRef<[u8]> + Ord>(
        &mut self,
        name: &'static str,
        entries: impl IntoIterator<Item = (K, Vec<u8>)>,
    ) -> io::Result<()> {
        for (key, value) in BTreeMap::from_iter(entries) {
            self.bolt.push(key.as_ref(), &value)?;
        }
        self.bolt.end_bucket(name)
    }
}
