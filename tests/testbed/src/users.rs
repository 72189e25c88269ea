//! The user `ann`, as `calamus dev --tls` has her: she has a password, and may only read and write
//! the tree `greetings`.

use calamus_client::Options;
use calamus_harness::{Cluster, Context, Result};
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{AccessRole, Grant, NewPassword, UserChange};
use rand::distr::{Alphanumeric, SampleString};

const PASSWORD_FILE: &str = "ann.password";

pub async fn add_ann(cluster: &Cluster) -> Result<()> {
    let password = Alphanumeric.sample_string(&mut rand::rng(), 20);
    std::fs::write(cluster.certs().join(PASSWORD_FILE), &password)?;

    let grant = Grant {
        read: true,
        write: true,
        tree: "greetings".to_owned(),
        ..Grant::default()
    };
    let role = AccessRole {
        name: "greeter".to_owned(),
        grants: vec![grant],
        privileges: Vec::new(),
    };
    let ann = UserChange {
        name: "ann".to_owned(),
        password: Some(NewPassword { text: password }),
        add_roles: vec![role.name.clone()],
        ..UserChange::default()
    };
    let admin = cluster.client(Options::default()).await?.cluster();
    for change in [Change::Grant(role), Change::AddUser(ann)] {
        let changed = admin.change_access(change).await;
        changed.context("cannot create the user ann")?;
    }
    Ok(())
}
