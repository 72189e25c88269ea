//! The named databases of a switch.

use anyhow::{Context, Result};
use calamus_client::{Client, Credentials, Options, Txn};
use calamus_harness::{LIMIT, Wait};
use calamus_proto::v1::CreateDatabaseRequest;

use super::fleet::Fleet;
use crate::calamus::TREE;

pub struct Named {
    pub id: String,
    /// It is given only the first site, and has to follow by itself.
    pub client: Client,
}

impl Named {
    /// Creates a database with a copy on each member.
    pub async fn create(fleet: &Fleet, name: &str) -> Result<Named> {
        let mut request = CreateDatabaseRequest::default();
        request.name = name.to_owned();
        request.copies = u32::try_from(fleet.members().len())?;
        let created = fleet.calamus.client.create_database(request).await;
        let created = created.with_context(|| format!("cannot create {name}"))?;
        let addresses = fleet.calamus.cluster.addresses();
        let credentials = Credentials::default().for_database(name);
        let client = Client::connect_as(addresses, Options::default(), credentials).await?;
        Ok(Named {
            id: created.id,
            client,
        })
    }

    /// Waits until each stand-by has applied a new transaction.
    pub async fn catch_up(&self, fleet: &Fleet) -> Result<()> {
        let value = rand::random::<u64>().to_string();
        let txn = Txn::new().put(TREE, "latest", value).idempotent();
        let txn_id = self.client.txn(txn.deadline(LIMIT)).await?.txn_id;
        let wait = Wait::until(format!("it has txn {txn_id} of the database {}", self.id));
        for node in &fleet.replicas {
            loop {
                let copy = node.standby_copy(&self.id).await;
                if copy.is_some_and(|copy| copy.applied_txn >= txn_id) {
                    break;
                }
                wait.pause().await.map_err(|error| node.error(error))?;
            }
        }
        Ok(())
    }
}
