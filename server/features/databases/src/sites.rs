//! `calamus.v1.Sites`: the named databases in a switch of sites or a promotion.

use std::collections::BTreeMap;
use std::sync::Arc;

use calamus_host::access::Caller;
use calamus_host::catalog::{Catalog, Entry};
use calamus_host::database::{Database, NamedDatabases};
use calamus_host::service::lost::{self, LostLines};
use calamus_host::service::{Reply, reply};
use calamus_proto::copies::v1::ExchangeRequest;
use calamus_proto::is_database_id;
use calamus_proto::v1::sites_server::Sites;
use calamus_proto::v1::{
    DescribeSiteRequest, DescribeSiteResponse, ExportLostOfRequest, GatherRequest, GatherResponse,
};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::version::{self, Capability};
use tonic::Request;

use crate::gathering::{Gathering, Progress};
use crate::info::Survey;

/// One call changes at most so many entries, so that it answers in time.
const MOST_CHANGES: usize = 32;

pub struct SitesService(pub Arc<Database>);

#[calamus_proto::service]
impl Sites for SitesService {
    type ExportLostOfStream = LostLines;

    async fn describe(&self, _: Request<DescribeSiteRequest>) -> Reply<DescribeSiteResponse> {
        reply(self.try_describe().await)
    }

    async fn gather(&self, request: Request<GatherRequest>) -> Reply<GatherResponse> {
        reply(self.try_gather(request).await)
    }

    async fn export_lost_of(&self, request: Request<ExportLostOfRequest>) -> Reply<LostLines> {
        let id = &request.get_ref().id;
        if !is_database_id(id) {
            let text = "this is not the id of a database; `Sites.Describe` lists the ids";
            return reply(Err(TxnError::invalid(reason::INVALID, text)));
        }
        Caller::of(&request).about(|| id.clone());
        let directories = self.0.host.named().map(|named| named.lost_directories(id));
        reply(Ok(lost::stream(directories.unwrap_or_default())))
    }
}

fn unreadable(error: impl std::fmt::Display) -> TxnError {
    let text =
        format!("the folders of the named databases cannot be read: {error}; check the disk");
    TxnError::not_committed(reason::STORAGE, text)
}

impl SitesService {
    async fn try_describe(&self) -> Result<DescribeSiteResponse, TxnError> {
        let mut response = DescribeSiteResponse::default();
        let Some(named) = self.0.host.named() else {
            return Ok(response);
        };
        let _turn = self.0.host.turn_to_survey().await;
        let catalog = named.store().refresh()?;
        let described = tokio::task::spawn_blocking(move || named.describe_site(&catalog)).await;
        response.databases = described.map_err(unreadable)?.map_err(unreadable)?;
        response
            .databases
            .sort_by(|one, other| one.name.cmp(&other.name));
        Ok(response)
    }

    async fn try_gather(
        &self,
        request: Request<GatherRequest>,
    ) -> Result<GatherResponse, TxnError> {
        let caller = Caller::of(&request);
        caller.about(|| format!("{:?}", request.get_ref()));
        let request = request.into_inner();
        let node = &self.0.node;
        if node.is_replica() {
            return Err(node.refer_to_members());
        }
        caller.require_current(|_| Ok(())).await?;
        let Some(named) = self.0.host.named() else {
            return Ok(GatherResponse::default());
        };
        let catalog = named.store().current().await?;
        self.check_voters(&request.nodes)?;
        if catalog.is_empty() {
            return Ok(GatherResponse::default());
        }
        let catalog = named.store().drain_all_but(&request.nodes).await?;
        self.advance(&*named, &catalog, &request).await
    }

    fn check_voters(&self, nodes: &[String]) -> Result<(), TxnError> {
        if nodes.is_empty() {
            let text = "the site has no node; nothing was changed; name its voters";
            return Err(TxnError::invalid(reason::INVALID, text));
        }
        let members = self.0.node.members();
        for (place, name) in nodes.iter().enumerate() {
            let votes = members
                .iter()
                .any(|member| member.voter && member.name == *name);
            if !votes || nodes[..place].contains(name) {
                let text = format!(
                    "{name:.80} is no voter, or is named twice; nothing was changed; `calamus standby \
                     switch` adds the nodes first"
                );
                return Err(TxnError::invalid(reason::REFUSED, text));
            }
        }
        Ok(())
    }

    async fn advance(
        &self,
        named: &dyn NamedDatabases,
        catalog: &Catalog,
        request: &GatherRequest,
    ) -> Result<GatherResponse, TxnError> {
        let node = &self.0.node;
        let has_orphans = catalog.entries().any(|entry| entry.takeover.is_some());
        let question = ExchangeRequest {
            describe: has_orphans || request.accepts_loss,
            ..ExchangeRequest::default()
        };
        let survey = Survey::take(&self.0, named, question).await;
        let can_orphan = version::allows(&node.engine().read(), Capability::StandbyDatabases)?;
        let mut gathering = Gathering {
            nodes: &request.nodes,
            accepts_loss: request.accepts_loss,
            can_orphan,
            reports: survey.into_reports(),
            now_micros: node.wall_clock().micros(),
            inherited: BTreeMap::new(),
        };

        let mut response = GatherResponse::default();
        let mut changes = Vec::new();
        for entry in catalog.entries() {
            match gathering.progress_of(entry) {
                Progress::Arrived => {}
                Progress::WithoutCopy => response.without_copy.push(entry.name.clone()),
                Progress::Waiting => response.waiting.push(entry.name.clone()),
                Progress::HeldUp(obstacle) => {
                    response.waiting.push(entry.name.clone());
                    if response.obstacle.is_empty() {
                        response.obstacle = obstacle;
                    }
                }
                Progress::Needs(changed) => {
                    response.waiting.push(entry.name.clone());
                    changes.push((entry.clone(), *changed));
                }
            }
        }
        changes.truncate(MOST_CHANGES);
        for (seen, changed) in changes {
            let replace = |stored: &mut Entry| {
                if *stored == *seen {
                    stored.clone_from(&changed);
                }
            };
            named.store().amend(&seen.id, replace).await?;
        }
        response.waiting.sort();
        response.without_copy.sort();
        Ok(response)
    }
}
