//! Tells the other nodes which databases shall be open, and that the catalog has changed.
//!
//! Each exchange repeats all keep-open requests with the time that they have left. So a lost one
//! does no harm, a restarted node soon opens what is in use, and the copies of a database close
//! together.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::copies::v1::copies_server::{self, CopiesServer};
use calamus_proto::copies::v1::{ExchangeRequest, ExchangeResponse, Wish as KeepOpen};
use calamus_replication::error::TxnError;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::site::Listener;
use super::{Copies, TICK};
use crate::catalog::{Catalog, CopyReport, EntryRules};

/// How long a call waits for a catalog that may have no quorum.
const CATALOG_LIMIT: Duration = Duration::from_millis(500);

/// After an answer, news waits this long for each copy that it has described, but only until the next
/// tick. A switch of sites changes the catalog many times a second, and would describe all each time.
const REST_PER_REPORT: Duration = Duration::from_millis(4);

pub(crate) struct Service(Arc<Copies>);

impl Copies {
    pub(crate) fn server(self: &Arc<Self>) -> CopiesServer<Service> {
        CopiesServer::new(Service(self.clone()))
    }

    /// Exchanges with one member, for as long as it is one and there are databases.
    pub(super) async fn keep_exchanging(self: Arc<Self>, raft_id: u64) {
        let node = &self.default.node;
        let mut news = self.news.subscribe();
        let mut unanswered_since = None;
        let mut listener = Listener::default();
        while let Some(member) = node
            .members()
            .into_iter()
            .find(|member| member.raft_id == raft_id)
        {
            let catalog = self.store.applied();
            let mut request = ExchangeRequest {
                catalog_version: catalog.version(),
                wishes: self.keep_open_requests_for(&member.name, &catalog),
                ..ExchangeRequest::default()
            };
            unanswered_since.get_or_insert_with(Instant::now);
            self.ask_for_non_members(&mut listener, &mut request);
            let answer = self.neighbours.exchange(&member, request).await.ok();
            self.hear_for_non_members(&mut listener, &member.name, answer.as_ref());
            let has_answered = answer.is_some();
            if has_answered {
                unanswered_since = None;
            }
            self.groups.note_silence(&member.name, unanswered_since);
            if catalog.is_empty() {
                return;
            }
            let reports = answer.map_or(0, |answer| answer.copies.len() as u32);
            let next_news = async {
                if reports > 0 {
                    tokio::time::sleep(REST_PER_REPORT * reports).await;
                }
                news.changed().await
            };
            tokio::select! {
                () = node.next_tick(TICK) => {}
                _ = next_news, if has_answered => {}
            }
        }
    }

    fn keep_open_requests_for(&self, node: &str, catalog: &Catalog) -> Vec<KeepOpen> {
        let now = Instant::now();
        let idle_time = self.idle_time();
        let mut requests = Vec::new();
        for copy in self.awake.copies() {
            if let Some(time) = copy.state().demand.own_request(now, idle_time)
                && let Some(entry) = catalog.get(&copy.id)
                && entry.holder(node).is_some()
            {
                let millis = time.as_millis().try_into().unwrap_or(u32::MAX);
                requests.push(KeepOpen {
                    id: copy.id.clone(),
                    millis,
                });
            }
        }
        requests
    }

    fn hear(self: &Arc<Self>, requests: &[KeepOpen]) {
        let catalog = self.store.applied();
        for request in requests {
            if let Some(entry) = catalog.get(&request.id)
                && self.is_holder(entry)
            {
                let copy = self.copy_of(entry);
                let time = Duration::from_millis(request.millis.into());
                copy.state().demand.hear_keep_open(time);
                self.start_due_job(&copy);
            }
        }
    }

    /// Reports on the copies that `request` asks about.
    pub(super) async fn describe(&self, request: &ExchangeRequest) -> Vec<CopyReport> {
        let is_named = !request.describe_ids.is_empty();
        let mut copies = self.all();
        if is_named {
            copies.retain(|copy| request.describe_ids.contains(&copy.id));
        }
        let mut reports = Vec::new();
        for copy in &copies {
            // Only a node with stand-by copies asks for those that are awake.
            if request.describe_awake {
                reports.push(self.report_for_standby(copy));
            } else {
                reports.push(self.with_position(copy.report(), copy, is_named));
            }
        }
        if request.observe {
            self.add_facts(&copies, &mut reports).await;
        }
        reports
    }

    /// Takes a stamp of the cluster's count, on the leader of `default` if that answers. All members
    /// continue from a stamp, so that of a follower whose count is behind would delay them.
    pub(super) async fn stamp_of_leader(&self) -> Result<Vec<u8>, TxnError> {
        let node = &self.default.node;
        let ages = &self.default.host.ages;
        let leader_name = node.status().leader;
        let mut members = node.members().into_iter();
        let leader = members.find(|member| member.voter && member.name == leader_name);
        let request = ExchangeRequest {
            stamp: true,
            ..ExchangeRequest::default()
        };
        if let Some(leader) = leader
            && !node.leads()
            && let Ok(answer) = self.neighbours.exchange(&leader, request).await
            && !answer.stamp.is_empty()
        {
            ages.catch_up(node).await?;
            return Ok(answer.stamp.to_vec());
        }
        ages.named_stamp(node).await
    }

    /// A stamp for another member. It is empty if no quorum stores it soon.
    async fn stamp_for_member(&self) -> Vec<u8> {
        let stamping = self.default.host.ages.named_stamp(&self.default.node);
        match tokio::time::timeout(CATALOG_LIMIT, stamping).await {
            Ok(Ok(stamp)) => stamp,
            _ => Vec::new(),
        }
    }

    /// The current catalog, if a quorum confirms it soon.
    pub(super) async fn catch_up(&self) -> Option<Arc<Catalog>> {
        tokio::time::timeout(CATALOG_LIMIT, self.store.current())
            .await
            .ok()?
            .ok()
    }
}

#[calamus_proto::service]
impl copies_server::Copies for Service {
    async fn exchange(
        &self,
        request: Request<ExchangeRequest>,
    ) -> Result<Response<ExchangeResponse>, Status> {
        let copies = &self.0;
        if copies.is_stopping() {
            return Err(Status::unavailable("this node is shutting down"));
        }
        let request = request.into_inner();
        copies.hear(&request.wishes);
        if copies.store.applied().version() < request.catalog_version {
            copies.catch_up().await;
        }

        let mut response = ExchangeResponse {
            raft_id: copies.this.raft_id.0,
            zone: copies.default.config.zone.clone().unwrap_or_default(),
            ..ExchangeResponse::default()
        };
        if !request.policy_of.is_empty() {
            response.policy_version = copies.policy_version(&request.policy_of).await;
        }
        if request.tenancy {
            response.tenancy = Some(copies.describe_tenancy(&request));
        }
        if request.stamp {
            response.stamp = copies.stamp_for_member().await.into();
        }
        for copy in copies.awake.copies() {
            response.leaders += u32::from(copy.leads());
            if request.describe_awake && !request.describe && copy.open().is_some() {
                response.copies.push(copies.report_for_standby(&copy));
            }
        }
        if request.describe {
            response.copies = copies.describe(&request).await;
        }
        Ok(Response::new(response))
    }
}
