//! `calamus etcd export`: saves the cluster's snapshot in a file, and verifies it.

use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};

use calamus_commands::credentials::warn;
use calamus_commands::table;
use calamus_host::failure::Failure;
use calamus_proto::etcd::etcdserverpb::AuthStatusRequest;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use clap::Args;
use serde_json::json;

use super::Report;
use super::checked::Checked;
use super::download::{cannot_write, download};
use super::flags::ClusterFlags;
use super::link::Link;
use super::unnamed_file::UnnamedFile;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The file to write. Only its owner may read it.
    file: PathBuf,
    /// Replace FILE if it exists.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    pub(super) cluster: ClusterFlags,
}

pub(super) async fn export(args: &ExportArgs) -> Result<Report, Failure> {
    let path = &args.file;
    let refused = |why, next| Failure::new(format!("cannot write {}", path.display()), why, next);
    let exists = || refused("it exists", "name another file, or add --overwrite");
    match path.symlink_metadata() {
        Ok(found) if !found.is_file() => {
            return Err(refused("it is not a regular file", "name a new file"));
        }
        Ok(_) if !args.overwrite => return Err(exists()),
        _ => {}
    }

    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let unwritable = |error: io::Error| cannot_write(folder, &error);
    let mut cluster = args.cluster.link().await?;
    let part = UnnamedFile::create(folder, "etcd-export-").map_err(unwritable)?;

    let has_auth = is_auth_enabled(&mut cluster).await?;
    let bytes = download(&mut cluster, part.file(), folder).await?;
    let mut written = part.file().try_clone().map_err(unwritable)?;
    written.rewind().map_err(unwritable)?;
    let snapshot = Checked::new(written, "the cluster's snapshot")?;

    part.publish(path, args.overwrite)
        .map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(),
            _ => unwritable(error),
        })?;
    if let Err(error) = File::open(folder).and_then(|folder| folder.sync_all()) {
        warn(&format!(
            "cannot sync {}, so a power cut may lose the file: {error}",
            folder.display()
        ));
    }

    Ok(report(path, &snapshot, bytes, has_auth))
}

async fn is_auth_enabled(cluster: &mut Link) -> Result<bool, Failure> {
    let answer = cluster
        .call(async |channel, request| {
            AuthClient::new(channel)
                .auth_status(request.map(|()| AuthStatusRequest {}))
                .await
        })
        .await;
    let answer = answer.map_err(|status| cluster.failure("cannot take a snapshot", &status))?;
    Ok(answer.into_inner().enabled)
}

/// Describes the exported file, and warns of what it lacks. `has_auth` is about the cluster.
fn report(path: &Path, snapshot: &Checked, bytes: u64, has_auth: bool) -> Report {
    let accounts = &snapshot.contents.accounts;
    let users = accounts
        .users
        .iter()
        .filter(|user| user.password.is_empty());
    let without_password: Vec<_> = users
        .map(|user| String::from_utf8_lossy(&user.name))
        .collect();
    if !without_password.is_empty() {
        warn(&format!(
            "these users have no password in the file: {without_password:?}; only passwords that \
             were set through etcd's API or imported can be exported"
        ));
    }
    if has_auth && !accounts.enabled {
        warn(
            "authentication is on in the cluster but OFF in the file: an etcd restored from it \
             lets everybody in; set root's password with `etcdctl user passwd root` and export \
             again, or run `etcdctl auth enable` there",
        );
    }
    let revision = snapshot.contents.revision;
    if snapshot.contents.compacted == revision {
        warn(&format!(
            "the file has no history before revision {revision}; unless the cluster was compacted \
             there, the node's log says why"
        ));
    }

    let (what, mut document) = snapshot.describe();
    document["file"] = path.display().to_string().into();
    document["bytes"] = bytes.into();
    document["cluster_auth_enabled"] = has_auth.into();
    document["users_without_password"] = json!(without_password);
    let size = table::bytes(bytes);
    let text = format!(
        "Exported {what} at revision {revision} to {} ({size}).\n",
        path.display()
    );
    (text, document)
}
