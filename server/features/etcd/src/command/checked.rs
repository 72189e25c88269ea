//! Reads a snapshot from end to end, and describes it.

use std::fs::File;
use std::io;
use std::path::Path;

use calamus_commands::credentials::warn;
use calamus_etcd::snapshot::{Contents, SnapshotError, SnapshotFile};
use calamus_host::failure::Failure;
use calamus_proto::etcd::mvccpb::KeyValue;
use serde_json::json;

use super::Report;
use crate::directory::check_is_complete;
use crate::pair_limits::{is_too_long, too_long};

/// A snapshot that has been read from end to end.
pub(super) struct Checked {
    pub(super) file: SnapshotFile,
    pub(super) contents: Contents,
    pub(super) versions: u64,
    /// The first version whose key or value is too long for a cluster.
    too_long: Option<KeyValue>,
}

impl Checked {
    pub(super) fn open(path: &Path) -> Result<Checked, Failure> {
        let name = path.display().to_string();
        let unreadable = |error: io::Error| {
            Failure::new(
                format!("cannot use {name}"),
                error,
                "check the path, and that this user may read the file",
            )
        };
        let file = File::open(path).map_err(unreadable)?;
        let length = file.metadata().map_err(unreadable)?.len();
        let checked = Checked::new(file, &name)?;
        if !has_hash(length) {
            if let Some(doubt) = check_is_complete(path)? {
                warn(&doubt);
            }
            warn(&format!(
                "{name} has no SHA-256; a member's `db` file has all writes only if the member \
                 was up to date and stopped cleanly"
            ));
        }
        Ok(checked)
    }

    pub(super) fn new(file: File, name: &str) -> Result<Checked, Failure> {
        let check = || -> Result<Checked, SnapshotError> {
            let file = SnapshotFile::open(file)?;
            let contents = file.contents()?;
            let mut versions = 0;
            let mut too_long = None;
            for version in file.versions() {
                let kv = version?.kv;
                if too_long.is_none() {
                    too_long = kv.filter(is_too_long);
                }
                versions += 1;
            }
            Ok(Checked {
                file,
                contents,
                versions,
                too_long,
            })
        };
        check().map_err(|error| Failure::new(format!("cannot use {name}"), error, ""))
    }

    pub(super) fn check_sizes(&self) -> Result<(), Failure> {
        match &self.too_long {
            Some(pair) => Err(too_long(pair)),
            None => Ok(()),
        }
    }

    pub(super) fn describe(&self) -> Report {
        let Contents {
            revision,
            compacted,
            leases,
            accounts,
        } = &self.contents;
        let versions = self.versions;
        let leases = leases.len() as u64;
        let users = accounts.users.len() as u64;
        let roles = accounts.roles.len() as u64;
        let count =
            |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let text = format!(
            "{} of keys, {}, {} and {}",
            count(versions, "version"),
            count(leases, "lease"),
            count(users, "user"),
            count(roles, "role")
        );
        let document = json!({
            "revision": revision,
            "compacted": compacted,
            "versions": versions,
            "leases": leases,
            "users": users,
            "roles": roles,
            "auth_enabled": accounts.enabled,
        });
        (text, document)
    }
}

/// Whether a file of this length ends with a SHA-256. `etcdctl` goes by the same rule.
pub(super) fn has_hash(length: u64) -> bool {
    length % 512 == 32
}
