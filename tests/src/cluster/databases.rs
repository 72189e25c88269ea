//! The named databases of a test's cluster. Such a test ends with [`Cluster::close_with_databases`].

use std::path::PathBuf;

use calamus_client::{Client, Options};
use calamus_harness::compare::clean_and_equal;
use calamus_harness::{lazy_channel_with, node_status};
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{CreateDatabaseRequest, DatabaseInfo, DatabaseState, ScanRequest};
use tonic::transport::Channel;

use super::Cluster;
use crate::acknowledged::{Ledger, Load, values};
use crate::compare::assert_equal_after_stop;
use crate::wait::{LIMIT, until};

/// The request for a database with the default settings.
pub fn request_for(name: &str) -> CreateDatabaseRequest {
    let mut request = CreateDatabaseRequest::default();
    request.name = name.to_owned();
    request
}

impl Cluster {
    /// Creates a database with the default settings, and waits until all its copies vote.
    pub async fn create(&self, name: &str) -> DatabaseInfo {
        self.create_with(request_for(name)).await
    }

    /// Like [`Self::create`], with the settings of a request.
    pub async fn create_with(&self, request: CreateDatabaseRequest) -> DatabaseInfo {
        let created = self.client().await.create_database(request).await.unwrap();
        self.settled(&created.id).await
    }

    /// Waits until a database, given by its name or id, is ready and does not move.
    pub async fn settled(&self, database: &str) -> DatabaseInfo {
        let admin = self.client().await;
        until(&format!("{database} is settled"), LIMIT, async || {
            let info = admin.database_info(database).await.ok()?;
            (info.state() == DatabaseState::Ready && !info.is_moving).then_some(info)
        })
        .await
    }

    /// A client of a database that knows all nodes.
    pub async fn client_of(&self, name: &str) -> Client {
        self.client_at(self.addresses(), name).await
    }

    /// A client of a database that knows these addresses.
    pub async fn client_at(&self, addresses: Vec<String>, name: &str) -> Client {
        let options = Options {
            deadline: LIMIT,
            ..Options::default()
        };
        let credentials = self.credentials().for_database(name);
        let client = Client::connect_as(addresses, options, credentials).await;
        client.unwrap_or_else(|error| panic!("no client of {name}: {error}"))
    }

    /// A connection to one node, on which all calls go to a database.
    pub fn channel_to(&self, node: usize, name: &str) -> Channel {
        let credentials = self.credentials().for_database(name);
        lazy_channel_with(credentials.dialer(), self.address(node), LIMIT).unwrap()
    }

    /// The nodes that hold a database, in ascending order.
    pub fn holders(&self, database: &DatabaseInfo) -> Vec<usize> {
        let copies = database.copies.iter();
        let mut holders: Vec<_> = copies.map(|copy| self.number_of(&copy.node)).collect();
        holders.sort_unstable();
        holders
    }

    /// The directory of one copy.
    pub fn folder(&self, node: usize, database: &DatabaseInfo) -> PathBuf {
        self.directory(node).join("databases").join(&database.id)
    }

    /// Starts a client that writes to a database until it is stopped.
    pub async fn load(&self, name: &'static str) -> Load {
        let credentials = self.credentials().for_database(name);
        Load::begin_as(&credentials, &self.addresses(), 1, values(name, 100)).await
    }

    /// Asserts that each holder has exactly what the clients of a load were told.
    pub async fn assert_holds(&self, name: &str, ledger: &Ledger) {
        let database = self.settled(name).await;
        self.converged(&database).await;
        for node in self.holders(&database) {
            for tree in ledger.trees() {
                let scan = async || {
                    let request = ScanRequest {
                        tree: tree.to_owned(),
                        ..ScanRequest::default()
                    };
                    let mut client = KvClient::new(self.channel_to(node, name));
                    let mut chunks = client.scan(request).await.ok()?.into_inner();
                    let mut entries = Vec::new();
                    while let Some(chunk) = chunks.message().await.ok()? {
                        entries.extend(chunk.entries);
                    }
                    Some(entries)
                };
                let found = until(&format!("a scan of {name}"), LIMIT, scan).await;
                ledger.compare(self.name(node), tree, &found);
            }
        }
    }

    /// Waits until no node has a database open.
    pub async fn all_closed(&self) {
        let admin = self.client().await;
        until("all databases are closed", LIMIT, async || {
            let all = admin.databases().await.ok()?;
            let mut copies = all.iter().flat_map(|database| &database.copies);
            copies
                .all(|copy| copy.is_reachable && !copy.is_open)
                .then_some(())
        })
        .await;
    }

    /// Waits until each holder votes, and all have applied the same whole log.
    pub async fn converged(&self, database: &DatabaseInfo) {
        let what = format!("the copies of {} are equal", database.name);
        until(&what, LIMIT, async || {
            let mut positions = Vec::new();
            for node in self.holders(database) {
                let status = node_status(self.channel_to(node, &database.name), LIMIT).await?;
                // A node whose copy does not work passes the call on.
                if status.name != self.name(node) || !status.voter {
                    return None;
                }
                positions.extend([status.applied?, status.last_log?]);
            }
            positions.iter().all(|at| *at == positions[0]).then_some(())
        })
        .await;
    }

    /// Stops all nodes, and compares the copies of `default` and of each ready database byte for
    /// byte. Every member must run.
    pub async fn close_with_databases(mut self) {
        // A member that holds no database may only just have been started.
        for member in self.members() {
            let what = format!("{} answers", member.name());
            until(&what, LIMIT, async || member.status().await).await;
        }
        let admin = self.client().await;
        let mut databases = until("no database moves", LIMIT, async || {
            let all = admin.databases().await.ok()?;
            all.iter().all(|one| !one.is_moving).then_some(all)
        })
        .await;
        databases.retain(|database| database.state() == DatabaseState::Ready);
        for database in &databases {
            self.converged(database).await;
        }
        self.settle().await.unwrap();
        self.shut_down().await.unwrap();

        assert_equal_after_stop(&self.directories());
        for database in &databases {
            let holders = self.holders(database).into_iter();
            let folders: Vec<_> = holders.map(|node| self.folder(node, database)).collect();
            if let Err(error) = clean_and_equal(&self.program, &folders) {
                panic!("{}: {error}", database.name);
            }
        }
        self.closed = true;
    }
}
