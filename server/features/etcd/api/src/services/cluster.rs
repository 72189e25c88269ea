//! `Maintenance`.

use std::time::Duration;

use calamus_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use calamus_proto::etcd::etcdserverpb::maintenance_server::Maintenance;
use calamus_proto::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use calamus_proto::v1::{Privilege, TransferRequest};
use futures::stream::BoxStream;
use prost::Message;
use tonic::{Request, Response, Status};

use super::pages::Pages;
use super::{Answer, moving};
use crate::error::Refusal;
use crate::figures::Counted;
use crate::front::Etcd;
use crate::host::Permit;
use crate::layer::Command;
use crate::{STORAGE_VERSION, VERSION};

/// How long `Status` waits for the count of a quota. The first count after a start may take longer.
const COUNT_PATIENCE: Duration = Duration::from_millis(250);

#[calamus_proto::service]
impl Maintenance for Etcd {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Answer<AlarmResponse> {
        let (permit, request) = self.open(request).await?;
        if request.action() != AlarmAction::Get {
            let reply = self.call(&permit, Command::Alarm(request)).await?;
            return Ok(Response::new(AlarmResponse {
                header: self.header(reply.revision),
                alarms: reply.alarms,
            }));
        }
        self.catch_up().await?;
        permit.require_user()?;
        let mut alarms = self.alarms()?;
        alarms.retain(|alarm| request.alarm() == AlarmType::None || alarm.alarm == request.alarm);
        Ok(Response::new(AlarmResponse {
            header: self.local_header()?,
            alarms,
        }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Answer<StatusResponse> {
        let (permit, _) = self.open(request).await?;
        permit.require_user()?;
        let _ = tokio::time::timeout(COUNT_PATIENCE, self.sizes_settled()).await;
        let sizes = self.sizes();
        let status = self.node().status();
        let leader = self
            .node()
            .members()
            .into_iter()
            .find(|member| member.name == status.leader);
        let leader = match leader {
            Some(leader) if self.node().has_live_leader() => Some(leader),
            _ => None,
        };

        let mut errors = Vec::new();
        if leader.is_none() {
            errors.push(Status::from(Refusal::NO_LEADER).message().to_owned());
        }
        for alarm in self.alarms()? {
            let name = alarm.alarm().as_str_name();
            errors.push(format!("memberID:{} alarm:{name}", alarm.member_id));
        }
        Ok(Response::new(StatusResponse {
            header: self.local_header()?,
            version: VERSION.to_owned(),
            db_size: sizes.total_bytes.cast_signed(),
            leader: leader.map_or(0, |leader| leader.raft_id),
            raft_index: status.committed.map_or(0, |position| position.index),
            raft_term: status.term,
            raft_applied_index: status.applied.map_or(0, |position| position.index),
            errors,
            db_size_in_use: sizes.used_bytes.cast_signed(),
            db_size_quota: i64::try_from(sizes.limit_bytes).unwrap_or(i64::MAX),
            is_learner: !status.voter,
            storage_version: STORAGE_VERSION.to_owned(),
            ..StatusResponse::default()
        }))
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> Answer<DefragmentResponse> {
        let (permit, _) = self.open(request).await?;
        permit.check(|rights| rights.has(Privilege::Membership))?;
        self.return_free_space().await?;
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Answer<HashResponse> {
        let (permit, _) = self.open(request).await?;
        let HashKvResponse { header, hash, .. } = self.hash_keys(permit, 0).await?;
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Answer<HashKvResponse> {
        let (permit, HashKvRequest { revision }) = self.open(request).await?;
        self.hash_keys(permit, revision).await.map(Response::new)
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Answer<Self::SnapshotStream> {
        let account = calamus_memory::Account::of(&request);
        let (permit, _) = self.open(request).await?;
        let blobs = moving::snapshot(self, permit, &account).await?;
        Ok(Response::new(self.counted(Counted::SnapshotParts, blobs)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Answer<MoveLeaderResponse> {
        let (permit, MoveLeaderRequest { target_id }) = self.open(request).await?;
        self.require(&permit, Privilege::Membership).await?;
        if !self.node().leads() {
            return Err(Refusal::NOT_LEADER.into());
        }
        let to = self
            .member(target_id)
            .filter(|member| member.voter)
            .ok_or(Refusal::BAD_TRANSFEREE)?
            .name;
        if to != self.node().engine().identity().name {
            self.node()
                .transfer(TransferRequest { to })
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Answer<DowngradeResponse> {
        let (permit, _) = self.open(request).await?;
        permit.check(|rights| rights.has(Privilege::Membership))?;
        Err(Status::unimplemented(
            "Calamus has no downgrade; to return to etcd 3.4 to 3.7, restore a file from \
             `calamus etcd export`",
        ))
    }
}

impl Etcd {
    /// The stored alarms, and NOSPACE while a named database is short of its quota or this node's disk
    /// refuses growth.
    pub(crate) fn alarms(&self) -> Result<Vec<AlarmMember>, Status> {
        let state = self.applied()?.state;
        let shortage = self.lasting_shortage(&state);
        let mut alarms = state.alarms;
        if let Some(shortage) = shortage
            && !alarms.contains(&shortage.alarm())
        {
            alarms.push(shortage.alarm());
        }
        let member_id = self.node().engine().identity().raft_id.0;
        let no_space = AlarmMember {
            member_id,
            alarm: AlarmType::Nospace.into(),
        };
        if self.node().engine().short_of_space(0).is_some() && !alarms.contains(&no_space) {
            alarms.push(no_space);
        }
        Ok(alarms)
    }

    /// Hashes the keys of a revision, without their history.
    async fn hash_keys(&self, permit: Permit, revision: i64) -> Result<HashKvResponse, Status> {
        let snapshot = Etcd::snapshot(self, true).await?;
        let etcd = self.clone();
        permit.check(|rights| rights.has(Privilege::Backup))?;
        let current = snapshot.state.revision;
        let compact_revision = snapshot.state.oldest();
        let hash_revision = if revision > 0 { revision } else { current };
        let hash = self.on_thread(move || {
            let mut pages = Pages::all(snapshot, hash_revision);
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(b"keys");
            while !pages.is_done() {
                for (key, record) in pages.next(&etcd)? {
                    hasher.update(&record.into_pair(key).encode_length_delimited_to_vec());
                }
            }
            Ok(hasher.finalize())
        });
        Ok(HashKvResponse {
            header: self.header(current),
            hash: hash.await?,
            compact_revision,
            hash_revision,
        })
    }
}
