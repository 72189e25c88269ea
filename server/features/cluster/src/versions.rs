//! `calamus.v1.Versions`, and the metrics of the version.

use std::sync::Arc;
use std::time::Duration;

use calamus_host::access::Caller;
use calamus_host::database::{Database, Report};
use calamus_host::metrics::exposition::Page;
use calamus_host::peer::{FORWARDED_METADATA, Peers, membership};
use calamus_host::service::{Reply, reply};
use calamus_host::version::{Upkeep, upgrade};
use calamus_proto::v1::versions_client::VersionsClient;
use calamus_proto::v1::versions_server::Versions;
use calamus_proto::v1::{
    DescribeVersionRequest, DescribeVersionResponse, Member, UpgradeRequest, UpgradeResponse,
};
use calamus_replication::error::TxnError;
use calamus_replication::version::{self, Version};
use futures::future::join_all;
use tonic::Request;

/// The time in which a member raises its open databases.
const MEMBER_LIMIT: Duration = Duration::from_secs(8);

pub struct VersionsService(pub Arc<Database>);

#[calamus_proto::service]
impl Versions for VersionsService {
    async fn describe(
        &self,
        _request: Request<DescribeVersionRequest>,
    ) -> Reply<DescribeVersionResponse> {
        reply(describe(&self.0))
    }

    async fn upgrade(&self, request: Request<UpgradeRequest>) -> Reply<UpgradeResponse> {
        reply(self.try_upgrade(request).await)
    }
}

fn describe(database: &Database) -> Result<DescribeVersionResponse, TxnError> {
    let state = database.node.engine().read();
    let mut response = DescribeVersionResponse::default();
    response.version = version::of(&state)?.0;
    response.newest = Version::NEWEST.0;
    response.older_nodes = version::older_nodes(&state)?;
    Ok(response)
}

impl VersionsService {
    /// Named databases follow by themselves within a second. The call hurries that on each member,
    /// so that a script can use a new feature in its next line.
    async fn try_upgrade(
        &self,
        request: Request<UpgradeRequest>,
    ) -> Result<UpgradeResponse, TxnError> {
        let node = &self.0.node;
        if node.is_replica() {
            return Err(node.refer_to_members());
        }
        let caller = Caller::of(&request);
        caller.about(|| format!("version {}", Version::NEWEST));
        caller.require_current(|_| Ok(())).await?;

        let is_forwarded = request.metadata().contains_key(FORWARDED_METADATA);
        // Members that call each other must not wait for each other's turns.
        let _turn = if is_forwarded {
            None
        } else {
            Some(self.0.host.turn_to_survey().await)
        };
        let mut response = UpgradeResponse::default();
        response.previous = upgrade(node).await?.0;
        response.version = Version::NEWEST.0;
        response.delays = self.raise_open_databases().await;
        if !is_forwarded {
            let mut others = node.members();
            others.retain(|member| member.raft_id != node.engine().identity().raft_id.0);
            let delays = join_all(others.iter().map(|member| self.hurry(member))).await;
            response.delays.extend(delays.concat());
        }
        Ok(response)
    }

    /// Returns a sentence for each database that has not followed.
    async fn raise_open_databases(&self) -> Vec<String> {
        let Some(named) = self.0.host.named() else {
            return Vec::new();
        };
        let default = &self.0.node;
        let catalog = &named.store().applied();
        let raise = |database: Arc<Database>| async move {
            let node = &database.node;
            let upkeep = Upkeep::Named { node, default };
            if upkeep.refresh().await {
                return None;
            }
            let name = &catalog.get(node.dialer().database()?)?.name;
            Some(format!("the database {name} takes no write now"))
        };
        let delays = join_all(named.open_databases().into_iter().map(raise)).await;
        delays.into_iter().flatten().collect()
    }

    async fn hurry(&self, member: &Member) -> Vec<String> {
        let node = &self.0.node;
        let request = membership::request_for_member(node, UpgradeRequest::default());
        let send = |channel, _| async move { VersionsClient::new(channel).upgrade(request).await };
        let address = node.way_to(member);
        match Peers::of(node)
            .call_on(&address, MEMBER_LIMIT, (), send)
            .await
        {
            Ok(response) => response.delays,
            Err(status) => vec![format!(
                "the member {} has not confirmed: {}",
                member.name,
                status.message()
            )],
        }
    }
}

pub struct VersionReport;

impl Report for VersionReport {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        let found = describe(database).unwrap_or_default();
        page.one(
            "calamus_data_version",
            "The version of the database, which decides what features it may use.",
            u64::from(found.version),
        );
        page.one(
            "calamus_older_nodes",
            "Members and stand-by nodes that are known to lack the newest version.",
            found.older_nodes.len() as u64,
        );
    }
}
