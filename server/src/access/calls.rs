//! Every gRPC call, with what it needs. A node serves no call that is missing here, and a test
//! finds such a call.

use calamus_proto::v1::Privilege::{self, Backup, Membership, Status, Users};

use self::Need::{Data, Etcd, Identity, Node, Nothing, Right, Tls};

/// What a caller must present, on a node that requires TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Not even TLS, because the probes of Kubernetes have none.
    Nothing,
    /// Only TLS.
    Tls,
    /// A certificate or a token.
    Identity,
    /// The same. The handler then checks the trees and keys, or the owner of the session or lease.
    Data,
    /// A role with this privilege.
    Right(Privilege),
    /// A node's certificate.
    Node,
    /// Only TLS. The handler then checks the user, and answers as etcd does.
    Etcd,
}

/// A line of the table.
#[derive(Debug)]
pub struct Call {
    pub path: &'static str,
    pub need: Need,
    /// It counts as a stream for the limits.
    pub is_stream: bool,
    /// Each message of its answer is checked again, and can be withheld.
    pub is_read: bool,
    /// It is recorded whatever its outcome.
    pub is_audited: bool,
    /// A new node serves it before it knows the users.
    pub is_for_new_nodes: bool,
    /// It is meant to last, so its age says nothing.
    pub stays_open: bool,
}

const fn call(path: &'static str, need: Need) -> Call {
    Call {
        path,
        need,
        is_stream: false,
        is_read: false,
        is_audited: false,
        is_for_new_nodes: false,
        stays_open: false,
    }
}

impl Call {
    const fn stream(self) -> Call {
        Call {
            is_stream: true,
            ..self
        }
    }

    const fn open_stream(self) -> Call {
        Call {
            stays_open: true,
            ..self.stream()
        }
    }

    const fn reads(self) -> Call {
        Call {
            is_read: true,
            ..self
        }
    }

    const fn audited(self) -> Call {
        Call {
            is_audited: true,
            ..self
        }
    }

    const fn for_new_nodes(self) -> Call {
        Call {
            is_for_new_nodes: true,
            ..self
        }
    }

    /// The line for a request's path.
    pub fn find(path: &str) -> Option<&'static Call> {
        CALLS.iter().find(|call| call.path == path)
    }

    pub fn txn() -> &'static Call {
        &CALLS[0]
    }

    pub fn get() -> &'static Call {
        &CALLS[1]
    }

    /// Whether it reads or writes for a client, and should be quick.
    pub fn is_data(&self) -> bool {
        match self.need {
            Data => true,
            Etcd => !self.is_audited,
            _ => false,
        }
    }

    /// Its place in [`CALLS`].
    pub fn number(&self) -> usize {
        CALLS
            .element_offset(self)
            .expect("the call is in the table")
    }

    /// Whether any user may make it to look for the leader, and then gets a smaller answer.
    pub fn serves_routing(&self) -> bool {
        self.path == "/calamus.v1.Cluster/Status"
    }

    /// Whether it needs TLS even on a node that takes plain connections.
    pub fn is_about_users(&self) -> bool {
        self.path.starts_with("/calamus.v1.Auth/")
    }

    /// Whether it needs TLS on a node that has certificates, even if that takes plain connections.
    pub fn changes_users_of_etcd(&self) -> bool {
        let only_signs_in =
            self.path.ends_with("/Authenticate") || self.path.ends_with("/AuthStatus");
        let manages_users = self.path.starts_with(crate::etcd::AUTH_PREFIX) && !only_signs_in;
        manages_users || self.path.starts_with("/importpb.")
    }

    /// The name for people, such as `Kv.Get`.
    pub fn name(&self) -> String {
        let name = self
            .path
            .rsplit('.')
            .next()
            .unwrap_or(self.path)
            .replace('/', ".");
        if self.need == Etcd {
            format!("etcd.{name}")
        } else {
            name
        }
    }

    /// The name in metrics, which tells the two versions of reflection apart.
    pub fn label(&self) -> String {
        let mut label = self.name();
        if self.path.contains(".v1alpha.") {
            label.push_str("Alpha");
        }
        label
    }
}

/// `GET /metrics` on the node's own port.
pub static SCRAPE: Call = call("/calamus.Http/Metrics", Right(Status)).for_new_nodes();

/// The most frequent calls come first.
pub static CALLS: &[Call] = &[
    call("/calamus.v1.Kv/Txn", Data),
    call("/calamus.v1.Kv/Get", Data).reads(),
    call("/calamus.v1.Kv/TxnStream", Data).open_stream(),
    call("/calamus.v1.Kv/Scan", Data).stream().reads(),
    call("/calamus.v1.Kv/ListTrees", Data).reads(),
    call("/calamus.v1.Kv/DescribeTrees", Data).reads(),
    call("/calamus.v1.Kv/OpenSession", Data),
    call("/calamus.v1.Kv/CloseSession", Data),
    call("/calamus.v1.Kv/Resolve", Data),
    call("/calamus.v1.Ranges/Split", Data).reads(),
    call("/calamus.v1.Ranges/Count", Data).reads(),
    call("/calamus.v1.Values/List", Data).reads(),
    call("/calamus.v1.Leases/Grant", Data),
    call("/calamus.v1.Leases/Renew", Data),
    call("/calamus.v1.Leases/Describe", Data).reads(),
    call("/calamus.v1.Leases/Revoke", Data),
    call("/calamus.v1.Watch/Watch", Data).open_stream().reads(),
    call("/calamus.v1.Watch/WatchBatches", Data)
        .open_stream()
        .reads(),
    call("/calamus.v1.Cluster/Status", Right(Status)).for_new_nodes(),
    call("/calamus.v1.Cluster/Add", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/Promote", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/Observe", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/Replace", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/Remove", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/Transfer", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/Freeze", Right(Membership)).audited(),
    call("/calamus.v1.Cluster/SeedFrom", Right(Membership))
        .audited()
        .for_new_nodes(),
    call("/calamus.v1.Backup/Run", Right(Backup))
        .stream()
        .reads()
        .audited(),
    call("/calamus.v1.Backup/Stream", Right(Backup))
        .stream()
        .reads()
        .audited(),
    call("/calamus.v1.Backup/List", Right(Backup)).audited(),
    call("/calamus.v1.Backup/Status", Right(Backup)).audited(),
    call("/calamus.v1.Auth/SignIn", Tls).audited(),
    call("/calamus.v1.Auth/WhoAmI", Identity),
    call("/calamus.v1.Auth/List", Right(Users))
        .reads()
        .audited(),
    call("/calamus.v1.Auth/Change", Right(Users)).audited(),
    call("/calamus.v1.Monitor/Activity", Right(Status)),
    call("/calamus.v1.Monitor/Settings", Right(Membership)).audited(),
    call("/calamus.v1.Monitor/SetLogFilter", Right(Membership)).audited(),
    call("/calamus.raft.v1.Raft/Heartbeat", Node),
    call("/calamus.raft.v1.Raft/Vote", Node),
    call("/calamus.raft.v1.Raft/PreVote", Node),
    call("/calamus.raft.v1.Raft/TransferLeader", Node),
    call("/calamus.raft.v1.Raft/LeaderLost", Node),
    call("/calamus.raft.v1.Raft/Introduce", Node),
    call("/calamus.raft.v1.Raft/Meet", Node),
    call("/calamus.raft.v1.Raft/ReadIndex", Node),
    call("/calamus.raft.v1.Raft/Forward", Node),
    call("/calamus.raft.v1.Raft/FetchPage", Node),
    call("/calamus.raft.v1.Raft/FetchFrame", Node),
    call("/calamus.raft.v1.Raft/Append", Node).open_stream(),
    call("/calamus.raft.v1.Raft/Ask", Node).open_stream(),
    call("/calamus.raft.v1.Raft/InstallSnapshot", Node).stream(),
    call("/calamus.raft.v1.Raft/Seed", Node).stream(),
    call("/grpc.health.v1.Health/Check", Nothing),
    call("/grpc.health.v1.Health/Watch", Nothing).open_stream(),
    call(
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        Identity,
    )
    .stream(),
    call(
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        Identity,
    )
    .stream(),
    // These stay last, so that a node without etcd's API leaves them out of its metrics.
    call("/etcdserverpb.KV/Range", Etcd).reads(),
    call("/etcdserverpb.KV/Put", Etcd),
    call("/etcdserverpb.KV/Txn", Etcd),
    call("/etcdserverpb.KV/DeleteRange", Etcd),
    call("/etcdserverpb.KV/Compact", Etcd),
    call("/etcdserverpb.KV/RangeStream", Etcd).stream().reads(),
    call("/etcdserverpb.Watch/Watch", Etcd)
        .open_stream()
        .reads(),
    call("/etcdserverpb.Lease/LeaseKeepAlive", Etcd).open_stream(),
    call("/etcdserverpb.Lease/LeaseGrant", Etcd),
    call("/etcdserverpb.Lease/LeaseRevoke", Etcd),
    call("/etcdserverpb.Lease/LeaseTimeToLive", Etcd),
    call("/etcdserverpb.Lease/LeaseLeases", Etcd),
    call("/v3lockpb.Lock/Lock", Etcd).open_stream(),
    call("/v3lockpb.Lock/Unlock", Etcd),
    call("/v3electionpb.Election/Campaign", Etcd).open_stream(),
    call("/v3electionpb.Election/Observe", Etcd).open_stream(),
    call("/v3electionpb.Election/Proclaim", Etcd),
    call("/v3electionpb.Election/Leader", Etcd),
    call("/v3electionpb.Election/Resign", Etcd),
    call("/etcdserverpb.Cluster/MemberList", Etcd),
    call("/etcdserverpb.Cluster/MemberAdd", Etcd).audited(),
    call("/etcdserverpb.Cluster/MemberRemove", Etcd).audited(),
    call("/etcdserverpb.Cluster/MemberUpdate", Etcd).audited(),
    call("/etcdserverpb.Cluster/MemberPromote", Etcd).audited(),
    call("/etcdserverpb.Maintenance/Status", Etcd),
    call("/etcdserverpb.Maintenance/Alarm", Etcd).audited(),
    call("/etcdserverpb.Maintenance/Defragment", Etcd).audited(),
    call("/etcdserverpb.Maintenance/Hash", Etcd).audited(),
    call("/etcdserverpb.Maintenance/HashKV", Etcd).audited(),
    call("/etcdserverpb.Maintenance/MoveLeader", Etcd).audited(),
    call("/etcdserverpb.Maintenance/Downgrade", Etcd).audited(),
    call("/etcdserverpb.Maintenance/Snapshot", Etcd)
        .stream()
        .reads()
        .audited(),
    call("/etcdserverpb.Auth/AuthStatus", Etcd),
    call("/etcdserverpb.Auth/AuthEnable", Etcd).audited(),
    call("/etcdserverpb.Auth/AuthDisable", Etcd).audited(),
    call("/etcdserverpb.Auth/Authenticate", Etcd).audited(),
    call("/etcdserverpb.Auth/UserAdd", Etcd).audited(),
    call("/etcdserverpb.Auth/UserGet", Etcd).audited(),
    call("/etcdserverpb.Auth/UserList", Etcd).audited(),
    call("/etcdserverpb.Auth/UserDelete", Etcd).audited(),
    call("/etcdserverpb.Auth/UserChangePassword", Etcd).audited(),
    call("/etcdserverpb.Auth/UserGrantRole", Etcd).audited(),
    call("/etcdserverpb.Auth/UserRevokeRole", Etcd).audited(),
    call("/etcdserverpb.Auth/RoleAdd", Etcd).audited(),
    call("/etcdserverpb.Auth/RoleGet", Etcd).audited(),
    call("/etcdserverpb.Auth/RoleList", Etcd).audited(),
    call("/etcdserverpb.Auth/RoleDelete", Etcd).audited(),
    call("/etcdserverpb.Auth/RoleGrantPermission", Etcd).audited(),
    call("/etcdserverpb.Auth/RoleRevokePermission", Etcd).audited(),
    call("/importpb.Import/Step", Etcd).audited(),
];

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn the_table_has_exactly_the_calls_of_the_descriptors() {
        let sets = [
            calamus_proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
            calamus_proto::etcd::FILE_DESCRIPTOR_SET,
        ];
        let mut count = 0;
        for file in sets
            .into_iter()
            .flat_map(|set| FileDescriptorSet::decode(set).unwrap().file)
        {
            for (service, method) in file
                .service
                .iter()
                .flat_map(|one| one.method.iter().map(move |m| (one, m)))
            {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let call =
                    Call::find(&path).unwrap_or_else(|| panic!("{path} needs a line in the table"));
                // A call that waits for a lock lasts like a stream.
                let waits = ["Lock", "Campaign"].contains(&method.name());
                assert_eq!(call.is_stream, method.server_streaming() || waits, "{path}");
                count += 1;
            }
        }
        assert_eq!(count, CALLS.len());
        assert_eq!(
            [Call::txn().name(), Call::get().name()],
            ["Kv.Txn", "Kv.Get"]
        );
    }
}
