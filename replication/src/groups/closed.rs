//! The answers of a copy that does not run, and what its next opening checks.
//!
//! The node's port stays open, so the copy says what a refused connection would: the call has had
//! no effect, and the copy leads no term. Only `Introduce` gets a real answer, because the copies
//! of a database open at the same time, and none would otherwise check another.
//! It has the same evidence as that of an open copy: the promises in memory, and the stored vote.

use std::path::PathBuf;
use std::sync::Arc;

use calamus_disk::ids::{LogId, RaftId};
use calamus_disk::{Disk, FailPoints};
use calamus_engine::replica::{Engine, Vote};
use calamus_proto::raft::v1 as wire;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataValue;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::{ConsensusGroup, ConsensusGroups};
use crate::promises::{ANSWER_LIMIT, forgotten_candidacy};
use crate::types::{self, optional_vote};

const INTRODUCE_PATH: &str = "/calamus.raft.v1.Raft/Introduce";
/// Tells the refusal of a closed copy from a failure of the transport.
const CLOSED_METADATA: &str = "calamus-closed";

/// The refusal of a call, before it has had any effect.
pub(crate) fn status() -> Status {
    let mut status = Status::unavailable("this node's copy of the database is closed");
    let mark = MetadataValue::from_static("1");
    status.metadata_mut().insert(CLOSED_METADATA, mark);
    status
}

pub(crate) fn is_closed(status: &Status) -> bool {
    status.metadata().contains_key(CLOSED_METADATA)
}

/// Where the files of a copy are.
#[derive(Clone)]
pub(super) struct Location {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
}

/// The state in which this process has closed a copy.
#[derive(Clone, Copy)]
pub(crate) struct Closing {
    vote: Option<Vote>,
    last: Option<LogId>,
    /// The last entry that was both committed and durable. No sound directory loses it.
    kept: Option<LogId>,
}

impl Closing {
    /// Whether `engine` has opened with the same vote and the same log.
    pub(crate) fn matches(&self, engine: &Engine) -> bool {
        self.vote == engine.vote() && self.last == engine.log_state().last
    }

    /// Describes the entry that the files of `engine` have lost since, if any.
    pub(crate) fn contradiction(&self, engine: &Engine) -> Option<String> {
        let kept = self.kept?;
        if engine.log_state().last >= Some(kept) {
            return None;
        }
        Some(format!(
            "it lacks the entry {kept}, which it had when this node closed it"
        ))
    }
}

impl ConsensusGroups {
    /// Records since when the node `name` has answered no call; `None` if it has answered the last.
    /// An opening copy does not wait again for a node that has had its time to answer.
    pub fn note_silence(&self, name: &str, since: Option<Instant>) {
        let mut silent = self.0.silent.lock();
        if since.is_some_and(|since| since.elapsed() >= ANSWER_LIMIT) {
            silent.insert(name.to_owned());
        } else {
            silent.remove(name);
        }
    }
}

impl ConsensusGroup {
    /// Says where this node's copy is, so that [`Self::answer_closed`] can read its vote.
    pub fn set_location(&self, disk: Arc<dyn Disk>, directory: PathBuf) {
        *self.0.location.lock() = Some(Location { disk, directory });
    }

    /// Answers a call of the Raft service while no [`Node`](crate::Node) of this group runs. The
    /// path must have no prefix, and the caller must be known to be a node.
    pub async fn answer_closed(&self, request: http::Request<Body>) -> http::Response<Body> {
        if request.uri().path() != INTRODUCE_PATH {
            return status().into_http();
        }
        let codec = ProstCodec::<wire::IntroduceResponse, wire::IntroduceRequest>::default();
        Grpc::new(codec)
            .unary(ClosedCopy(self.clone()), request)
            .await
    }

    pub(crate) fn is_silent(&self, name: &str) -> bool {
        self.0.shared.silent.lock().contains(name)
    }

    /// Waits until the node's own directory is checked. Returns whether it has passed.
    pub(crate) async fn is_default_cleared(&self) -> bool {
        let Some(default) = self.0.shared.default.upgrade() else {
            return true;
        };
        default.is_cleared().await
    }

    /// Remembers the state of `engine`, which has written its last checkpoint.
    pub(crate) fn record_closing(&self, engine: &Engine) {
        let log = engine.log_state();
        self.set_closing(Some(Closing {
            vote: engine.vote(),
            last: log.last,
            kept: log.durable.min(engine.applied().log_id),
        }));
    }

    pub(crate) fn set_closing(&self, closing: Option<Closing>) {
        if let Some(memory) = &mut *self.0.memory.lock() {
            memory.closing = closing;
        }
    }

    pub(crate) fn closing(&self) -> Option<Closing> {
        if FailPoints::from_environment().is_set("rollback.closing_forgotten") {
            return None;
        }
        self.0.memory.lock().as_ref()?.closing
    }

    /// Says how an opening peer falls short of what this copy knows about it.
    async fn judge(&self, request: wire::IntroduceRequest) -> Result<Option<String>, Status> {
        let vote = optional_vote(request.vote)?.as_ref().map(types::to_vote);
        let last = request.last_log.map(types::plain_log_id_from_wire);
        let memory = self.0.memory.lock().clone();
        if let Some(memory) = memory {
            let from =
                types::check_envelope(request.envelope.as_ref(), memory.cluster, memory.this)?;
            let broken = memory.promises.contradiction(memory.this, from, vote, last);
            if broken.is_some() {
                return Ok(broken);
            }
        }
        // A copy that has never been open here cannot check the envelope. But its vote names a
        // raft id, which no member of another group has.
        let from = RaftId(request.envelope.ok_or_else(status)?.from);
        Ok(forgotten_candidacy(self.stored_vote().await, from, vote))
    }

    /// `None` also if the copy has no files, or they cannot be read.
    async fn stored_vote(&self) -> Option<Vote> {
        if FailPoints::from_environment().is_set("rollback.closed_vote_unread") {
            return None;
        }
        let Location { disk, directory } = self.0.location.lock().clone()?;
        let read = move || Vote::stored_in(&*disk, &directory).ok()?;
        tokio::task::spawn_blocking(read).await.ok()?
    }
}

struct ClosedCopy(ConsensusGroup);

impl UnaryService<wire::IntroduceRequest> for ClosedCopy {
    type Response = wire::IntroduceResponse;
    type Future = BoxFuture<'static, Result<Response<Self::Response>, Status>>;

    fn call(&mut self, request: Request<wire::IntroduceRequest>) -> Self::Future {
        let group = self.0.clone();
        Box::pin(async move {
            let contradiction = group.judge(request.into_inner()).await?.unwrap_or_default();
            Ok(Response::new(wire::IntroduceResponse { contradiction }))
        })
    }
}
