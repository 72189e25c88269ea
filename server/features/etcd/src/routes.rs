//! The URLs that a named database gives to etcd's clients.
//!
//! Each member publishes those of its addresses whose port the catalog gives to the database. A
//! member that is down cannot withdraw one, so each list is also checked against the catalog.

use std::sync::Arc;

use calamus_etcd::Etcd;
use calamus_host::catalog::{Catalog, Claim};
use calamus_host::database::Database;
use tokio::sync::watch;

use crate::options;

/// The routes of one named database.
#[derive(Clone)]
pub struct Routes {
    id: String,
    catalog: watch::Receiver<Arc<Catalog>>,
}

impl Routes {
    /// `None` in the default database, and on a replica.
    pub fn of(database: &Database) -> Option<Routes> {
        Some(Routes {
            id: database.config.named.as_ref()?.id.clone(),
            catalog: database.host.named()?.store().subscribe(),
        })
    }

    pub fn has_url(&self, url: &str) -> bool {
        let port = url.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        port.is_some_and(|port| self.has_port(port))
    }

    fn has_port(&self, port: u16) -> bool {
        let catalog = self.catalog.borrow();
        let owner = catalog.owner_of(&Claim::Port(port.into()));
        owner.is_some_and(|entry| entry.id == self.id)
    }

    /// This node's URLs, separated by commas.
    fn own_urls(&self, database: &Database) -> Option<String> {
        let mut listeners = options::listeners(database, true);
        listeners.retain(|listener| {
            listener
                .bound
                .port()
                .is_some_and(|port| self.has_port(port))
        });
        let urls = options::urls_of(&listeners, &database.node.engine().identity().advertise);
        (!urls.is_empty()).then(|| urls.join(","))
    }
}

/// The background task that publishes this node's URLs whenever they change.
pub async fn keep_published(database: Arc<Database>, etcd: Etcd) -> ! {
    let Some(mut routes) = Routes::of(&database) else {
        // A replica publishes nothing, but learns here that it has caught up.
        etcd.publish_url(&None).await;
        std::future::pending::<!>().await;
    };
    loop {
        let urls = routes.own_urls(&database);
        etcd.publish_url(&urls).await;
        while routes.own_urls(&database) == urls {
            if routes.catalog.changed().await.is_err() {
                std::future::pending::<!>().await;
            }
        }
    }
}
