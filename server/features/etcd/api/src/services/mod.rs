//! The gRPC services, except `Auth`.
//!
//! | file | services |
//! | --- | --- |
//! | `kv` | `KV` and `Watch` |
//! | `range_stream` | the parts of `KV.RangeStream` |
//! | `lease` | `Lease` |
//! | `queue` | `Lock` and `Election` |
//! | `members`, `member_check` | `Cluster` |
//! | `cluster` | `Maintenance` |
//! | `defragment` | the work of `Maintenance.Defragment` |
//! | `moving`, `saving` | `Import`, and the file of `Maintenance.Snapshot` |
//! | `sorted_keys` | the keys for that file, if the disk cannot hold it |
//! | `lists` | the counts of the lists that clients read in pages |
//! | `memory` | reserves the memory of responses |
//! | `pages` | reads all keys of a revision, or the changes since, a part at a time |

mod cluster;
mod defragment;
mod kv;
mod lease;
mod lists;
mod member_check;
mod members;
mod memory;
mod moving;
mod pages;
#[cfg(test)]
mod pages_test;
mod queue;
#[cfg(test)]
mod range_model_test;
#[cfg(test)]
mod range_reads_test;
mod range_stream;
mod saving;
mod sorted_keys;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::etcd::etcdserverpb::cluster_server::ClusterServer;
use calamus_proto::etcd::etcdserverpb::kv_server::KvServer;
use calamus_proto::etcd::etcdserverpb::lease_server::LeaseServer;
use calamus_proto::etcd::etcdserverpb::maintenance_server::MaintenanceServer;
use calamus_proto::etcd::etcdserverpb::watch_server::WatchServer;
use calamus_proto::etcd::importpb::import_server::ImportServer;
use calamus_proto::etcd::v3electionpb::election_server::ElectionServer;
use calamus_proto::etcd::v3lockpb::lock_server::LockServer;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

pub(crate) use self::lists::Lists;
pub use self::member_check::MemberCheck;
pub use self::memory::status_of_shortage;
use crate::front::Etcd;
use crate::host::Permit;

type Answer<T> = Result<Response<T>, Status>;

impl Etcd {
    /// Adds all services but `Auth`.
    #[must_use]
    // The caller then compiles their gRPC code, and that of `KV` only once.
    #[inline]
    pub fn add_to(&self, routes: Routes) -> Routes {
        routes
            .add_service(self.kv_server())
            .add_service(WatchServer::new(self.clone()))
            .add_service(LeaseServer::new(self.clone()))
            .add_service(LockServer::new(self.clone()))
            .add_service(ElectionServer::new(self.clone()))
            .add_service(ClusterServer::new(self.clone()))
            .add_service(MaintenanceServer::new(self.clone()))
            .add_service(
                ImportServer::new(self.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            )
    }

    /// The service `KV`, for a host that passes its calls by the router.
    #[must_use]
    pub fn kv_server(&self) -> KvServer<Etcd> {
        // The service has a lower limit, with the error that etcd has.
        KvServer::new(self.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Takes a request apart, after checking that it has the leader that it may require.
    async fn open<T>(&self, request: Request<T>) -> Result<(Permit, T), Status> {
        let (metadata, mut extensions, message) = request.into_parts();
        self.check_leader(&metadata).await?;
        Ok((extensions.remove().unwrap_or_default(), message))
    }
}
