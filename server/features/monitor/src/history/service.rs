//! `calamus.v1.History`.

use std::sync::Arc;
use std::time::Duration;

use calamus_host::database::Database;
use calamus_host::peer::Peers;
use calamus_proto::v1::history_client::HistoryClient;
use calamus_proto::v1::history_server::History;
use calamus_proto::v1::{HistoryRequest, HistoryResponse, HistorySpan, Member, NodeHistory};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use crate::activity::Samples;

/// Enough for the points of a week from a distant member.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

pub struct HistoryService {
    pub database: Arc<Database>,
    pub samples: Samples,
}

#[calamus_proto::service]
impl History for HistoryService {
    async fn read(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        let span = request.get_ref().span();
        let mut response = HistoryResponse::default();
        if request.get_ref().all_nodes && !self.database.node.is_replica() {
            response.nodes = self.of_others(span).await;
        }

        let mut own = NodeHistory::default();
        own.name = self.database.node.engine().identity().name;
        own.points = self.samples.points(span);
        own.events = self.database.events.list();
        response.nodes.push(own);
        response.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(response))
    }
}

impl HistoryService {
    async fn of_others(&self, span: HistorySpan) -> Vec<NodeHistory> {
        let _survey = self.database.host.turn_to_survey().await;
        let this = self.database.node.engine().identity().raft_id.0;
        let members = self.database.node.members();
        let others = members.iter().filter(|member| member.raft_id != this);
        let asked = others.map(|member| async move {
            let answer = self.ask(member, span).await;
            let history = answer.unwrap_or_else(|why| missing(member, why));
            (history, Instant::now())
        });

        let mut histories = Vec::new();
        for (mut history, received) in futures::future::join_all(asked).await {
            // An answer has aged while this node waited for the slowest member.
            add_age(&mut history, received.elapsed());
            histories.push(history);
        }
        histories
    }

    async fn ask(&self, member: &Member, span: HistorySpan) -> Result<NodeHistory, String> {
        let node = &self.database.node;
        let mut message = HistoryRequest::default();
        message.set_span(span);
        let send =
            |channel, request| async move { HistoryClient::new(channel).read(request).await };
        let answer = Peers::of(node)
            .call_on(&node.way_to(member), PEER_TIMEOUT, message, send)
            .await;
        let nodes = match answer {
            Ok(response) => response.nodes,
            Err(error) if error.code() == Code::Unimplemented => {
                return Err("its version keeps no history".to_owned());
            }
            Err(error) => return Err(error.message().to_owned()),
        };
        let found = nodes.into_iter().find(|node| node.name == member.name);
        found.ok_or_else(|| "another node answers at its address".to_owned())
    }
}

fn missing(member: &Member, why: String) -> NodeHistory {
    let mut history = NodeHistory::default();
    history.name.clone_from(&member.name);
    history.error = why;
    history
}

fn add_age(history: &mut NodeHistory, time: Duration) {
    let time_ms = time.as_millis() as u64;
    for point in &mut history.points {
        point.age_ms = point.age_ms.saturating_add(time_ms);
    }
    for event in &mut history.events {
        event.age_ms = event.age_ms.saturating_add(time_ms);
    }
}
