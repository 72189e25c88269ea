//! `calamus dev --tls`: certificates, and two users. `admin` has a certificate. `ann` has a
//! password, and may only read and write the tree `greetings`.

use calamus_client::{Client, Credentials, Options};
use calamus_host::failure::Failure;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{AccessRole, Grant, NewPassword, UserChange};
use calamus_tls::pki::{self, Authority, in_days};
use rand::distr::{Alphanumeric, SampleString};

use super::layout::{CERTS, Layout};
use crate::credentials::{act_as, user_peers};

/// The file in the certificates' directory that holds ann's password.
pub const PASSWORD_FILE: &str = "ann.password";
const DAYS: u32 = 3650;

/// Creates the certificates that are missing. `dev` itself then acts as the first node, whose
/// rights no user can remove.
pub fn issue_certificates(layout: &Layout) -> Result<(), Failure> {
    let dir = layout.dir.join(CERTS);
    let authority = if dir.exists() {
        Authority::open(&dir)?
    } else {
        Authority::create(&dir, in_days(DAYS))?
    };
    let issued = authority.holders()?;
    let hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
    for node in layout.all().filter(|node| !issued.contains(&node.name)) {
        if layout.is_replica(&node.name) {
            authority.issue_replica(&node.name, &hosts, in_days(DAYS))?;
        } else {
            authority.issue_node(&node.name, &hosts, in_days(DAYS))?;
        }
    }
    if !dir.join("admin").exists() {
        authority.issue_user("admin", in_days(DAYS))?;
    }
    act_as(Credentials::from_dir(dir.join(&layout.nodes[0].name))?);
    Ok(())
}

/// Creates the users and turns access control on, unless there are users already.
pub async fn create_users(layout: &Layout) -> Result<(), Failure> {
    let Some(dir) = layout.certs() else {
        return Ok(());
    };
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new("cannot create the users", error, "start again")
    };
    let client = Client::connect_as(
        [layout.endpoints()],
        Options::default(),
        user_peers().credentials().clone(),
    )
    .await;
    let cluster = client.map_err(|error| failed(&error))?.cluster();
    let listed = cluster.access().await.map_err(|error| failed(&error))?;
    if !listed.users.is_empty() {
        return Ok(());
    }

    let text = Alphanumeric.sample_string(&mut rand::rng(), 20);
    pki::write(
        &dir.join(PASSWORD_FILE),
        format!("{text}\n").as_bytes(),
        0o600,
    )?;
    let grants = vec![Grant {
        read: true,
        write: true,
        tree: "greetings".to_owned(),
        ..Grant::default()
    }];
    let user = |name: &str| UserChange {
        name: name.to_owned(),
        ..UserChange::default()
    };
    let role = AccessRole {
        name: "greeter".to_owned(),
        grants,
        privileges: Vec::new(),
    };
    let ann = UserChange {
        password: Some(NewPassword { text }),
        add_roles: vec![role.name.clone()],
        ..user("ann")
    };
    for change in [
        Change::Enable(user("admin")),
        Change::Grant(role),
        Change::AddUser(ann),
    ] {
        cluster
            .change_access(change)
            .await
            .map_err(|error| failed(&error))?;
    }
    Ok(())
}
