//! `calamus.v1.Monitor`: the live activity and the settings.

use std::sync::Arc;
use std::time::Duration;

use calamus_host::access::Caller;
use calamus_host::database::Database;
use calamus_host::peer::Peers;
use calamus_host::process::log;
use calamus_host::status::of_txn_error;
use calamus_proto::v1::monitor_server::Monitor as MonitorCalls;
use calamus_proto::v1::{
    ActivityRequest, ActivityResponse, Member, NodeActivity, SetLogFilterRequest,
    SetLogFilterResponse, SettingsRequest, SettingsResponse,
};
use calamus_replication::error::{TxnError, reason};
use tonic::{Request, Response, Status};

use crate::activity::Samples;

/// A hung member must not delay the view of the others.
const PEER_TIMEOUT: Duration = Duration::from_millis(700);

pub struct MonitorService {
    pub database: Arc<Database>,
    pub samples: Samples,
}

#[calamus_proto::service]
impl MonitorCalls for MonitorService {
    async fn activity(
        &self,
        request: Request<ActivityRequest>,
    ) -> Result<Response<ActivityResponse>, Status> {
        let samples = self.samples.clone();
        let own = self
            .database
            .inspect(move |database| samples.activity(database));
        let mut nodes = Vec::from_iter(own.await);
        if request.get_ref().all_nodes {
            let _survey = self.database.host.turn_to_survey().await;
            let this = self.database.node.engine().identity().raft_id.0;
            let members = self.database.node.members();
            let others = members.into_iter().filter(|member| member.raft_id != this);
            let answers = futures::future::join_all(others.map(|member| self.ask(member))).await;
            nodes.extend(answers.into_iter().flatten());
            nodes.sort_by(|a, b| a.name.cmp(&b.name));
        }
        Ok(Response::new(ActivityResponse { nodes }))
    }

    async fn settings(
        &self,
        _: Request<SettingsRequest>,
    ) -> Result<Response<SettingsResponse>, Status> {
        Ok(Response::new(SettingsResponse {
            settings: self.database.settings.lock().clone(),
        }))
    }

    async fn set_log_filter(
        &self,
        request: Request<SetLogFilterRequest>,
    ) -> Result<Response<SetLogFilterResponse>, Status> {
        let filter = &request.get_ref().filter;
        Caller::of(&request).about(|| filter.clone());
        let refused = |why: String| of_txn_error(&TxnError::invalid(reason::BAD_OPERATION, why));
        let checked = log::check_filter(filter).map_err(refused)?;
        let is_replaced = log::replace_filter(checked);
        if !is_replaced {
            let why = "the program that runs this node has a log of its own";
            return Err(refused(why.to_owned()));
        }
        Ok(Response::new(SetLogFilterResponse {
            previous: self
                .database
                .note_setting("log", filter, "calamus config log"),
        }))
    }
}

impl MonitorService {
    async fn ask(&self, member: Member) -> Option<NodeActivity> {
        let answer = Peers::of(&self.database.node)
            .activity(&self.database.node.way_to(&member), false, PEER_TIMEOUT)
            .await
            .ok()?;
        answer
            .nodes
            .into_iter()
            .find(|activity| activity.name == member.name)
    }
}
