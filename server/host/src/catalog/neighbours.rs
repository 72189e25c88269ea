//! The members of `default` as holders of databases: how to ask them, and whether they answer.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::copies::v1::copies_client::CopiesClient;
use calamus_proto::copies::v1::{CopyReport, ExchangeRequest, ExchangeResponse};
use calamus_proto::v1::Member;
use calamus_replication::Node;
use futures::future::join_all;
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use crate::peer::Peers;

/// The time for one exchange, including its connection.
pub const EXCHANGE_LIMIT: Duration = Duration::from_secs(2);

/// For each node that has answered, its reports by the database's id.
pub type Reports = BTreeMap<String, BTreeMap<String, CopyReport>>;

/// A member whose last exchange has succeeded.
struct Answering {
    raft_id: u64,
    channel: Channel,
    leaders: u32,
}

pub struct Neighbours {
    /// The node of `default`.
    node: Node,
    own_name: String,
    answering: Mutex<BTreeMap<String, Answering>>,
    /// The zone that each member has last reported. It outlasts the member's silence.
    zones: Mutex<BTreeMap<String, String>>,
}

impl Neighbours {
    /// `zone` is that of this node.
    pub fn new(node: Node, zone: Option<String>) -> Neighbours {
        let own_name = node.engine().identity().name;
        let zones = BTreeMap::from([(own_name.clone(), zone.unwrap_or_default())]);
        Neighbours {
            own_name,
            node,
            answering: Mutex::default(),
            zones: Mutex::new(zones),
        }
    }

    /// The zone of a member; `None` if it has none, or has not answered since this node's start.
    pub fn zone_of(&self, name: &str) -> Option<String> {
        let zone = self.zones.lock().get(name).cloned();
        zone.filter(|zone| !zone.is_empty())
    }

    /// Whether `name` is this node, or has answered the last exchange. Exchanges are regular only
    /// while the catalog has an entry.
    pub fn is_live(&self, name: &str) -> bool {
        name == self.own_name || self.answering.lock().contains_key(name)
    }

    /// The number of databases that another node has last reported to lead.
    pub fn leaders_on(&self, name: &str) -> Option<u32> {
        Some(self.answering.lock().get(name)?.leaders)
    }

    /// Asks a member, which may be this node. An older release answers with `UNIMPLEMENTED`.
    pub async fn exchange(
        &self,
        member: &Member,
        request: ExchangeRequest,
    ) -> Result<ExchangeResponse, Status> {
        let in_time = tokio::time::timeout(EXCHANGE_LIMIT, self.ask(member, request)).await;
        let answer =
            in_time.unwrap_or_else(|_| Err(Status::deadline_exceeded("it does not answer")));
        if answer.is_err() {
            self.answering
                .lock()
                .retain(|_, known| known.raft_id != member.raft_id);
        }
        answer
    }

    /// As [`Self::ask_each`], and returns only the reports.
    pub async fn ask_all(
        &self,
        members: &[Member],
        request: &ExchangeRequest,
        limit_of: impl Fn(&Member) -> Duration,
    ) -> Reports {
        let answers = self.ask_each(members, request, limit_of).await;
        let reports = |(node, answer): (String, ExchangeResponse)| (node, by_id(answer.copies));
        answers.into_iter().map(reports).collect()
    }

    /// Asks these members at once, and returns the answers by their names. Each has the time that
    /// `limit_of` gives it.
    pub async fn ask_each(
        &self,
        members: &[Member],
        request: &ExchangeRequest,
        limit_of: impl Fn(&Member) -> Duration,
    ) -> BTreeMap<String, ExchangeResponse> {
        let exchanges = members.iter().map(|member| {
            tokio::time::timeout(limit_of(member), self.exchange(member, request.clone()))
        });
        let answers = join_all(exchanges).await;

        let mut by_node = BTreeMap::new();
        for (member, answer) in members.iter().zip(answers) {
            if let Ok(Ok(response)) = answer {
                by_node.insert(member.name.clone(), response);
            }
        }
        by_node
    }

    async fn ask(
        &self,
        member: &Member,
        request: ExchangeRequest,
    ) -> Result<ExchangeResponse, Status> {
        let channel = match self.channel_to(member) {
            Some(channel) => channel,
            None => {
                Peers::of(&self.node)
                    .channel(&self.node.way_to(member), EXCHANGE_LIMIT)
                    .await?
            }
        };
        let mut client =
            CopiesClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let response = client.exchange(request).await?.into_inner();
        if response.raft_id != member.raft_id {
            return Err(Status::unavailable("another node answers at its address"));
        }
        let answering = Answering {
            raft_id: member.raft_id,
            channel,
            leaders: response.leaders,
        };
        let zone = response.zone.clone();
        self.zones.lock().insert(member.name.clone(), zone);
        self.answering.lock().insert(member.name.clone(), answering);
        Ok(response)
    }

    fn channel_to(&self, member: &Member) -> Option<Channel> {
        let answering = self.answering.lock();
        let known = answering
            .values()
            .find(|known| known.raft_id == member.raft_id)?;
        Some(known.channel.clone())
    }

    /// Forgets the nodes that are not among `members`.
    pub(crate) fn keep_only(&self, members: &[Member]) {
        let is_member = |raft_id| members.iter().any(|member| member.raft_id == raft_id);
        self.answering
            .lock()
            .retain(|_, known| is_member(known.raft_id));
        let is_listed = |name: &String| members.iter().any(|member| member.name == *name);
        self.zones
            .lock()
            .retain(|name, _| *name == self.own_name || is_listed(name));
    }
}

/// The reports of one node, by the id of their database.
pub fn by_id(reports: Vec<CopyReport>) -> BTreeMap<String, CopyReport> {
    let with_id = |report: CopyReport| (report.id.clone(), report);
    reports.into_iter().map(with_id).collect()
}
