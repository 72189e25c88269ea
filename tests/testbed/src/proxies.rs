//! Proxies that hold, refuse and reset the connections of clients.

use std::collections::BTreeMap;

use calamus_harness::proxy::{AtHeal, Connections, Directions, Fault, FaultProxy};
use calamus_harness::{Error, Result};

use crate::request::Action;

/// By address.
#[derive(Default)]
pub struct Proxies(BTreeMap<String, FaultProxy>);

impl Proxies {
    /// Returns the new proxy's address.
    pub async fn start(&mut self, target: &str) -> Result<String> {
        let proxy = FaultProxy::start(target).await?;
        let address = proxy.address().to_string();
        self.0.insert(address.clone(), proxy);
        Ok(address)
    }

    pub async fn apply(&self, address: &str, action: Action) -> Result<()> {
        let Some(proxy) = self.0.get(address) else {
            return Err(Error::new(format!("there is no proxy at {address}")));
        };
        let hold = Fault::blackhole(Directions::Both, AtHeal::Deliver);
        match action {
            Action::Pass => proxy.set(Fault::pass()).await?,
            Action::Hold => proxy.set(hold).await?,
            Action::Refuse => proxy.set(Fault::cut(Connections::Refuse)).await?,
            Action::Reset => proxy.reset().await,
        }
        Ok(())
    }
}
