//! Turns a [`Cluster`] to a named database. Its clients, its waits and the comparison at the end then
//! concern that database. Only the changes of the membership still go to `default`.

use std::path::PathBuf;

use calamus_client::{Client, Options};
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::CreateDatabaseRequest;

use crate::{Cluster, Context, LIMIT, Node, Result};

/// # Errors
/// These methods fail if the cluster rejects a change, or after waiting for [`LIMIT`].
impl Cluster {
    /// Creates a database with a copy on each member, and uses it in place of `default` from now on.
    pub async fn use_database(&mut self, name: &str) -> Result<()> {
        let mut request = CreateDatabaseRequest::default();
        request.name = name.to_owned();
        request.copies = u32::try_from(self.members().len()).context("too many members")?;
        let admin = self.client_of_default(patient()).await?;
        let created = admin.create_database(request).await;
        let created = created.context(format!("cannot create the database {name}"))?;
        self.database_id = Some(created.id);
        self.call_with(self.dialer.clone().for_database(name))?;
        self.redundant().await?;
        Ok(())
    }

    /// The name of the database in use; `None` for `default`.
    pub fn database(&self) -> Option<&str> {
        self.dialer.database()
    }

    /// The id of the database in use; `None` for `default`.
    pub fn database_id(&self) -> Option<&str> {
        self.database_id.as_deref()
    }

    /// As [`Cluster::client`], but always for `default`.
    pub async fn client_of_default(&self, options: Options) -> Result<Client> {
        let credentials = self.credentials().for_database(DEFAULT_DATABASE);
        Client::connect_as(self.addresses(), options, credentials)
            .await
            .context("cannot connect to the cluster")
    }

    /// Gives each member a copy of the database in use, after the cluster has grown.
    pub async fn spread_database(&self) -> Result<()> {
        let Some(id) = &self.database_id else {
            return Ok(());
        };
        let names: Vec<&str> = self.members().into_iter().map(Node::name).collect();
        let admin = self.client_of_default(patient()).await?;
        let moved = tokio::time::timeout(LIMIT, admin.move_database(id, &names)).await;
        let what = "cannot give each member a copy of the database";
        moved.context(what)?.context(what)?;
        Ok(())
    }

    /// The directory with a node's copy of the database in use.
    pub fn directory_of_copy(&self, node: &Node) -> PathBuf {
        match &self.database_id {
            Some(id) if !node.has_one_database => node.directory().join("databases").join(id),
            _ => node.directory().to_owned(),
        }
    }
}

fn patient() -> Options {
    Options {
        deadline: LIMIT,
        ..Options::default()
    }
}
