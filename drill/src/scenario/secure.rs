//! Takes a running cluster through the procedures of `docs/operations/security.md`.

use std::path::PathBuf;

use calamus_client::{Client, Credentials, Options, WatchError, WatchFrom};
use calamus_harness::secure::ADMIN;
use calamus_harness::{Context, Error, Result, Wait};
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{AccessRole, Grant, UserChange};
use calamus_tls::files::AUTHORITIES;
use calamus_tls::pki::{self, in_days};

use super::Stage;
use super::changes::rolling_restart;
use crate::load::REGISTERS;

const ALLOW_PLAIN: &str = "--allow-plain";
/// What a node logs when it has read changed files.
const RELOADED: &str = "took up the changed TLS files";

pub(super) async fn script(stage: &mut Stage) -> Result<()> {
    if !stage.cluster.certs().join(stage.cluster.name(0)).exists() {
        move_to_tls(stage).await?;
    }
    replace_authority(stage).await?;
    revoke_during_a_watch(stage).await
}

async fn move_to_tls(stage: &mut Stage) -> Result<()> {
    let nodes = 0..stage.cluster.nodes().len();
    for node in nodes.clone() {
        stage.cluster.certify_node(node)?;
        stage
            .cluster
            .node_mut(node)
            .flags
            .push(ALLOW_PLAIN.to_owned());
    }
    stage.note("the nodes restart, and take connections with and without TLS");
    rolling_restart(stage).await?;
    for node in nodes {
        let flags = &mut stage.cluster.node_mut(node).flags;
        flags.retain(|flag| flag != ALLOW_PLAIN);
    }
    stage.note("the nodes restart, and require TLS");
    rolling_restart(stage).await?;
    let since = stage.fault("access control is turned on");
    stage.cluster.enable_access_control().await?;
    stage.wait_for_recovery(since).await
}

async fn replace_authority(stage: &mut Stage) -> Result<()> {
    let all: Vec<usize> = (0..stage.cluster.nodes().len()).collect();
    let authority = stage.cluster.authority()?;
    let admin = stage.cluster.certs().join(ADMIN);
    // These credentials keep the old certificate, and a connection that was made with it.
    let leaked = stage.cluster.home().join("leaked");
    std::fs::create_dir_all(&leaked)?;
    for file in std::fs::read_dir(&admin)?.flatten() {
        std::fs::copy(file.path(), leaked.join(file.file_name()))?;
    }
    let stolen = Credentials::from_dir(&leaked).context("cannot read the copy")?;
    let thief = connect(stage, stolen).await?;

    let rotate = || {
        authority
            .rotate(in_days(3650))
            .context("cannot start a new authority")
    };
    let authority = change_files(stage, "a second authority is trusted", &all, rotate).await?;
    std::fs::copy(admin.join(AUTHORITIES), leaked.join(AUTHORITIES))?;
    let renew = |name: &String| authority.renew(name, in_days(365)).map(drop);
    let renew_all = || {
        authority
            .holders()
            .and_then(|all| all.iter().try_for_each(renew))
            .context("cannot renew")
    };
    change_files(stage, "all certificates are renewed", &all, renew_all).await?;
    thief
        .list_trees()
        .await
        .context("an old certificate fails before its authority is retired")?;

    // Each node ends the connections of older certificates, so the new file goes to one node at a
    // time.
    let only_new = stage.cluster.certs().join(AUTHORITIES);
    let only_new = std::fs::read_to_string(only_new)?
        .split_inclusive("-----END CERTIFICATE-----\n")
        .take(1)
        .collect::<String>();
    for node in all {
        let name = stage.cluster.name(node).to_owned();
        let path: PathBuf = stage.cluster.certs().join(&name).join(AUTHORITIES);
        let write =
            || pki::write(&path, only_new.as_bytes(), 0o644).context("cannot write the authority");
        let what = format!("{name} stops trusting the old authority");
        change_files(stage, &what, &[node], write).await?;
    }
    authority
        .retire_others()
        .context("cannot retire the old authority")?;
    let wait = Wait::until("the old certificate is refused");
    loop {
        match thief.list_trees().await {
            Err(error) if error.0.reason == "bad_certificate" => return Ok(()),
            _ => wait.pause().await?,
        }
    }
}

/// Changes files as a fault, and waits until `nodes` have taken them up.
async fn change_files<T>(
    stage: &mut Stage,
    what: &str,
    nodes: &[usize],
    change: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let reloads = |stage: &Stage, node: &usize| {
        std::fs::read_to_string(stage.cluster.nodes()[*node].log())
            .unwrap_or_default()
            .matches(RELOADED)
            .count()
    };
    let before: Vec<usize> = nodes.iter().map(|node| reloads(stage, node)).collect();
    let since = stage.fault(what);
    let wait = Wait::until(format!("the nodes know that {what}")).every_ms(50);
    let changed = change()?;
    while nodes
        .iter()
        .zip(&before)
        .any(|(node, before)| reloads(stage, node) == *before)
    {
        wait.pause().await?;
    }
    // Connections that were cut take a moment to return.
    stage.steady().await;
    stage.wait_for_recovery(since).await?;
    Ok(changed)
}

async fn connect(stage: &Stage, credentials: Credentials) -> Result<Client> {
    let database = stage.cluster.database().unwrap_or(DEFAULT_DATABASE);
    let credentials = credentials.for_database(database);
    Client::connect_as(stage.cluster.addresses(), Options::default(), credentials)
        .await
        .context("cannot connect")
}

/// The watch must end, without showing any transaction after the revocation.
async fn revoke_during_a_watch(stage: &mut Stage) -> Result<()> {
    let name = "watcher".to_owned();
    let admin = stage.client.cluster();
    let change = async |change| {
        admin
            .change_access(change)
            .await
            .context("cannot change the rights")
    };
    let grants = vec![Grant {
        read: true,
        tree: REGISTERS.to_owned(),
        ..Grant::default()
    }];
    let role = AccessRole {
        name: name.clone(),
        grants,
        privileges: Vec::new(),
    };
    change(Change::Grant(role.clone())).await?;
    change(Change::AddUser(UserChange {
        name: name.clone(),
        add_roles: vec![name.clone()],
        ..UserChange::default()
    }))
    .await?;
    let mut watch = connect(stage, stage.cluster.certify_user(&name)?)
        .await?
        .tree(REGISTERS)
        .watch(.., WatchFrom::Now);
    let mut last = watch
        .next()
        .await
        .context("the watch does not start")?
        .txn_id;

    let since = stage.fault("the watcher loses its right");
    let revoked = change(Change::Revoke(role)).await?.txn_id;
    loop {
        match watch.next().await {
            Ok(txn) if txn.txn_id > revoked => {
                return Err(Error::new(format!(
                    "the watcher saw txn {}, after its right ended with txn {revoked}",
                    txn.txn_id
                )));
            }
            Ok(txn) => last = txn.txn_id,
            Err(WatchError::Refused(failure)) if failure.reason == "permission_denied" => break,
            Err(other) => {
                return Err(Error::new(format!(
                    "the watch ended for another reason: {other}"
                )));
            }
        }
    }
    stage.remark(format!(
        "the watch ended after txn {last}, and its right with txn {revoked}"
    ));
    change(Change::RemoveUser(name)).await?;
    stage.wait_for_recovery(since).await
}
