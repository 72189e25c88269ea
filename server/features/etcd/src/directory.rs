//! Refuses to start on a data directory of etcd, and says how to import it.
//!
//! A node that began empty there would hide the data from etcd's clients. The advice depends on the
//! member's `db` file: etcd acknowledges a write before it saves it there, so the file is
//! recommended only if its log shows nothing newer.

use std::path::{Path, PathBuf};

use calamus_etcd::snapshot::Backlog;
use calamus_host::access::ports::Ports;
use calamus_host::config::ServeConfig;
use calamus_host::failure::Failure;
use calamus_host::startup::directory::ETCD_SET_ASIDE as SET_ASIDE;

/// The folder in which etcd keeps everything.
const MEMBER: &str = "member";
const DB: &str = "snap/db";
const MANUAL: &str = "docs/operations/etcd-serve.md";

const TAKE_SNAPSHOT: &str = "start etcd itself once more, stop its clients, run `etcdctl snapshot \
                             save FILE` against its leader, and stop all its members";

/// Fails if the directory, or the folder of `--wal-dir`, holds data of etcd. It changes nothing.
pub(super) fn refuse(config: &ServeConfig) -> Result<(), Failure> {
    let dir = &config.dir;
    let member = dir.join(MEMBER);
    let own_wal = config
        .as_etcd
        .as_ref()
        .and_then(|start| start.wal_dir.clone());
    let has_database = dir.join("node.meta").exists();
    let has_member = member.join("snap").exists() || member.join("wal").exists();
    if has_member {
        let wal = own_wal.unwrap_or_else(|| member.join("wal"));
        return Err(must_be_imported(config, &wal, has_database));
    }
    if has_database {
        return Ok(());
    }
    if dir.join(SET_ASIDE).exists() {
        tracing::warn!(
            "etcd's data in {SET_ASIDE} is served only after `calamus etcd import`; see {MANUAL}"
        );
        return Ok(());
    }
    match own_wal {
        Some(wal) if has_log(&wal) => Err(Failure::new(
            format!("{} holds a write-ahead log of etcd", wal.display()),
            format!(
                "its data is not in {}, so this node would begin empty",
                dir.display()
            ),
            format!("check --data-dir; to begin empty, omit --wal-dir; to import, see {MANUAL}"),
        )),
        _ => Ok(()),
    }
}

/// The failure for a directory with etcd's data. It lists the steps of the import.
fn must_be_imported(config: &ServeConfig, wal: &Path, has_database: bool) -> Failure {
    let dir = &config.dir;
    let member = dir.join(MEMBER);
    let aside = dir.join(SET_ASIDE);
    let (finding, first, file) = match Backlog::read(&member.join(DB), wal) {
        Ok(Backlog {
            writes: 0,
            saved_index,
            ..
        }) => (
            format!("{MEMBER}/{DB} has all writes of this member, up to index {saved_index}"),
            "stop etcd's clients and all its members; of several members, import the one with the \
             highest index",
            aside.join(DB),
        ),
        Ok(Backlog { writes, .. }) => (
            format!(
                "do not import {MEMBER}/{DB}: it may lack acknowledged writes, as its log has \
                 {writes} more"
            ),
            TAKE_SNAPSHOT,
            PathBuf::from("FILE"),
        ),
        Err(error) => (
            format!(
                "do not import {MEMBER}/{DB}: it cannot be compared with the log in {} ({error})",
                wal.display()
            ),
            TAKE_SNAPSHOT,
            PathBuf::from("FILE"),
        ),
    };

    let address = config.advertise.as_ref().or(config.listen.as_ref());
    let reach = match (&config.as_etcd, address) {
        (Some(start), _) => start.client_flags.clone(),
        (None, Some(address)) => format!("--endpoints {address}"),
        (None, None) => "--endpoints HOST:PORT".to_owned(),
    };
    let hides_etcd = Ports::load(config).is_ok_and(|ports| ports.hides_etcd);
    let flag = if hides_etcd {
        ", with the variable CALAMUS_ETCD=true until step 4 is done; it opens etcd's API to every \
         caller of the own port"
    } else if config.etcd.is_on() {
        ""
    } else {
        ", with --etcd"
    };
    let old_data = if has_database {
        "\n        This directory also holds a database of Calamus. To keep that, do only steps 2 \
         and 3; to import, move all its other files away on every member."
    } else {
        ""
    };

    Failure::new(
        format!(
            "{} is a data directory of etcd, which must be imported first",
            dir.display()
        ),
        format!(
            "a node cannot use etcd's files, and does not start without their data; nothing was \
             changed; {finding}"
        ),
        format!(
            "1. {first}\n        2. on every member: mv {} {}\n        3. start every member \
             again{flag}\n        4. once, before any client starts: calamus etcd import {} \
             {reach}{old_data}\n        See {MANUAL}.",
            member.display(),
            aside.display(),
            file.display(),
        ),
    )
}

fn has_log(folder: &Path) -> bool {
    let mut entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.any(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "wal")
    })
}

/// Fails if `file` is the `db` of a member whose log, in the usual place beside it, has writes that
/// it lacks. Returns a warning if that cannot be decided.
pub(crate) fn check_is_complete(file: &Path) -> Result<Option<String>, Failure> {
    if !file.ends_with(DB) {
        return Ok(None);
    }
    let Some(member) = file.ancestors().nth(2) else {
        return Ok(None);
    };
    let wal = member.join("wal");
    if !has_log(&wal) {
        return Ok(None);
    }

    let why = match Backlog::read(file, &wal) {
        Ok(Backlog { writes: 0, .. }) => return Ok(None),
        Ok(Backlog {
            writes,
            is_doubtful: true,
            ..
        }) => {
            return Ok(Some(format!(
                "the write-ahead log has {writes} later writes; {} holds them only if etcd was \
                 stopped cleanly",
                file.display()
            )));
        }
        Ok(Backlog { writes, .. }) => {
            format!("the write-ahead log in {} has {writes} more", wal.display())
        }
        Err(error) => format!(
            "it cannot be compared with the write-ahead log in {}: {error}",
            wal.display()
        ),
    };
    let next = format!(
        "{TAKE_SNAPSHOT}, and import FILE; to accept the loss, import a copy of `db` from another \
         folder"
    );
    Err(Failure::new(
        format!(
            "{} may lack writes that etcd has acknowledged",
            file.display()
        ),
        why,
        next,
    ))
}
