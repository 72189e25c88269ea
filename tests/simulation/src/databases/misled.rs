//! New clients of a name that has gone to another database. Each knows only one node.
//!
//! A node with an old catalog may lead such a client to the former database. The client stays with
//! that database, so none of its writes and linearizable reads may succeed, in either database.

use std::time::Duration;

use calamus_client::{Client, Credentials, Options, Txn};
use futures::future::join_all;

use super::fail;
use super::tenant::Tenant;
use crate::cluster::{Member, cluster};
use crate::trace;

const TREE: &str = "misled";
const DEADLINE: Duration = Duration::from_secs(1);

/// The new clients that have reached the former database.
pub struct MisledClients(Vec<Client>);

impl MisledClients {
    /// Connects once through each node. `owner` must keep its name while these clients exist.
    pub async fn connect(owner: &Tenant, former: &Tenant) -> MisledClients {
        let members = cluster().members().into_iter();
        let attempts = members.map(|member| connect_through(member, &owner.name));
        let clients = join_all(attempts).await;

        let mut misled = Vec::new();
        for client in clients.into_iter().flatten() {
            let reached = client.topology().cluster_id;
            if reached == former.cluster_id {
                trace::note(format_args!("CALL a new client has reached {former}"));
                trace::count("new clients of a former database", 1);
                misled.push(client);
            } else if reached != owner.cluster_id {
                fail(format!(
                    "a new client of {owner} has reached the cluster {reached}"
                ));
            }
        }
        MisledClients(misled)
    }

    /// Each client tries a write and a linearizable read.
    pub async fn check_calls_fail(&self) {
        join_all(self.0.iter().map(check_calls_of)).await;
    }
}

async fn connect_through(member: &Member, name: &str) -> Option<Client> {
    let options = Options {
        deadline: DEADLINE,
        ..Options::default()
    };
    let credentials = Credentials::default().for_database(name);
    let connected = Client::connect_as([member.address()], options, credentials).await;
    connected.ok()
}

async fn check_calls_of(client: &Client) {
    let tree = client.tree(TREE);
    let writing = Box::pin(client.txn(Txn::new().put(TREE, "key", "value")));
    let reading = Box::pin(tree.get("key"));
    let (written, read) = tokio::join!(writing, reading);
    if written.is_ok() {
        fail("a new client of a name's former database has written");
    }
    if read.is_ok() {
        fail("a new client of a name's former database has read linearizably");
    }
}
