//! The calls of etcd's API. Their handlers check the user, and answer as etcd does.

use calamus_etcd::http::{Http, Probe, closed};
use calamus_etcd::{status_of, status_of_shortage};
use calamus_host::access::calls::{Call, ForeignApi, Shape, Traffic, WhileClosed, foreign_call};

use crate::passwords;

static API: ForeignApi = ForeignApi {
    name: "etcd",
    flag: "--etcd",
    status_of,
    status_of_shortage,
    is_probe: |uri| Probe::of(uri).is_some(),
    while_closed: WhileClosed {
        has_page: Http::serves,
        password_in_page: closed::password_in,
        matches_hash: passwords::matches,
        page: closed::page,
        refusal: closed::refusal,
    },
};

/// A transaction has two lists of operations, and an operation may be a transaction.
static TXN: Shape = Shape {
    has_entries: true,
    of_field: |number| matches!(number, 2 | 3).then_some(&OPERATION),
};
static OPERATION: Shape = Shape {
    has_entries: false,
    of_field: |number| (number == 4).then_some(&TXN),
};

pub static CALLS: &[Call] = &[
    foreign_call("/etcdserverpb.KV/Range", &API)
        .reads()
        .counts_as(Traffic::Gets),
    foreign_call("/etcdserverpb.KV/Put", &API)
        .passed_on()
        .counts_as(Traffic::Txns),
    foreign_call("/etcdserverpb.KV/Txn", &API)
        .passed_on()
        .counts_as(Traffic::Txns)
        .shaped(&TXN),
    foreign_call("/etcdserverpb.KV/DeleteRange", &API)
        .passed_on()
        .counts_as(Traffic::Txns),
    foreign_call("/etcdserverpb.KV/Compact", &API).passed_on(),
    foreign_call("/etcdserverpb.KV/RangeStream", &API)
        .stream()
        .reads(),
    foreign_call("/etcdserverpb.Watch/Watch", &API)
        .open_stream()
        .reads()
        .endless_requests(),
    foreign_call("/etcdserverpb.Lease/LeaseKeepAlive", &API)
        .passed_on()
        .open_stream()
        .endless_requests(),
    foreign_call("/etcdserverpb.Lease/LeaseGrant", &API).passed_on(),
    foreign_call("/etcdserverpb.Lease/LeaseRevoke", &API).passed_on(),
    foreign_call("/etcdserverpb.Lease/LeaseTimeToLive", &API).passed_on(),
    foreign_call("/etcdserverpb.Lease/LeaseLeases", &API).passed_on(),
    foreign_call("/v3lockpb.Lock/Lock", &API)
        .passed_on()
        .open_stream(),
    foreign_call("/v3lockpb.Lock/Unlock", &API).passed_on(),
    foreign_call("/v3electionpb.Election/Campaign", &API)
        .passed_on()
        .open_stream(),
    foreign_call("/v3electionpb.Election/Observe", &API)
        .passed_on()
        .open_stream(),
    foreign_call("/v3electionpb.Election/Proclaim", &API).passed_on(),
    foreign_call("/v3electionpb.Election/Leader", &API).passed_on(),
    foreign_call("/v3electionpb.Election/Resign", &API).passed_on(),
    foreign_call("/etcdserverpb.Cluster/MemberList", &API),
    foreign_call("/etcdserverpb.Cluster/MemberAdd", &API)
        .only_for_default()
        .audited(),
    foreign_call("/etcdserverpb.Cluster/MemberRemove", &API)
        .only_for_default()
        .audited(),
    foreign_call("/etcdserverpb.Cluster/MemberUpdate", &API)
        .only_for_default()
        .audited(),
    foreign_call("/etcdserverpb.Cluster/MemberPromote", &API)
        .only_for_default()
        .audited(),
    foreign_call("/etcdserverpb.Maintenance/Status", &API),
    foreign_call("/etcdserverpb.Maintenance/Alarm", &API).audited(),
    foreign_call("/etcdserverpb.Maintenance/Defragment", &API).audited(),
    foreign_call("/etcdserverpb.Maintenance/Hash", &API).audited(),
    foreign_call("/etcdserverpb.Maintenance/HashKV", &API).audited(),
    foreign_call("/etcdserverpb.Maintenance/MoveLeader", &API).audited(),
    foreign_call("/etcdserverpb.Maintenance/Downgrade", &API).audited(),
    foreign_call("/etcdserverpb.Maintenance/Snapshot", &API)
        .stream()
        .reads()
        .audited(),
    foreign_call("/etcdserverpb.Auth/AuthStatus", &API),
    foreign_call("/etcdserverpb.Auth/AuthEnable", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/AuthDisable", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/Authenticate", &API).audited(),
    foreign_call("/etcdserverpb.Auth/UserAdd", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/UserGet", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/UserList", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/UserDelete", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/UserChangePassword", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/UserGrantRole", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/UserRevokeRole", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/RoleAdd", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/RoleGet", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/RoleList", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/RoleDelete", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/RoleGrantPermission", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/etcdserverpb.Auth/RoleRevokePermission", &API)
        .passed_on()
        .audited()
        .changes_users(),
    foreign_call("/importpb.Import/Step", &API)
        .audited()
        .changes_users(),
];
