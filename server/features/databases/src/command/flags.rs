//! The settings that `create` and `set` share.

use std::time::Duration;

use calamus_proto::v1::{DatabaseQuota, EtcdRoutes};
use clap::Args;

#[derive(Debug, Args)]
pub struct Settings {
    /// Refuse writes, except deletes, once the data has this size. 0 means no limit.
    #[arg(long, value_name = "N")]
    max_mib: Option<u32>,
    /// The most writes in a second. 0 means no limit.
    #[arg(long, value_name = "N")]
    pub max_writes: Option<u32>,
    /// Serve etcd's API for this database on these ports of --etcd-databases-listen.
    #[arg(long, value_delimiter = ',', value_name = "PORTS")]
    etcd_port: Vec<u16>,
    /// Serve it to clients that ask for one of these host names in the TLS handshake.
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    etcd_server_name: Vec<String>,
    /// Serve it to clients whose certificate has one of these common names, and to no others.
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    etcd_certificate: Vec<String>,
}

impl Settings {
    pub fn max_bytes(&self) -> Option<u64> {
        self.max_mib.map(|mib| u64::from(mib) << 20)
    }

    pub fn quota(&self) -> DatabaseQuota {
        let mut quota = DatabaseQuota::default();
        quota.max_bytes = self.max_bytes().unwrap_or(0);
        quota.max_writes_per_second = self.max_writes.unwrap_or(0);
        quota
    }

    pub fn has_routes(&self) -> bool {
        self.routes_over(EtcdRoutes::default()) != EtcdRoutes::default()
    }

    /// Replaces each kind of route that a flag gives.
    pub fn routes_over(&self, mut routes: EtcdRoutes) -> EtcdRoutes {
        if !self.etcd_port.is_empty() {
            routes.ports = self.etcd_port.iter().copied().map(u32::from).collect();
        }
        if !self.etcd_server_name.is_empty() {
            routes.server_names.clone_from(&self.etcd_server_name);
        }
        if !self.etcd_certificate.is_empty() {
            routes.certificates.clone_from(&self.etcd_certificate);
        }
        routes
    }
}

/// Parses `--keep`. Only 0 needs no unit, because a wrong guess would delete data too early.
pub fn keep_time(text: &str) -> Result<Duration, &'static str> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    humantime::parse_duration(text).map_err(|_| "expected 0, or a time such as 10m, 12h or 7d")
}
