//! Answers a leader's `Pulse` stream; `election/pulse/send.rs` is the other end.

use std::sync::Arc;

use calamus_proto::raft::v1 as wire;
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Status, Streaming};

use super::MemberService;
use crate::transport::CertifiedName;

/// One answer for each pulse. The stream ends with the first error, or when the node stops.
pub(super) fn answers(
    service: Arc<MemberService>,
    request: Request<Streaming<wire::PulseRequest>>,
) -> BoxStream<'static, Result<wire::PulseResponse, Status>> {
    let name: Option<CertifiedName> = request.extensions().get().cloned();
    let stop = service.core.stop.clone();
    let pulses = request.into_inner();
    let answers = pulses.map(move |pulse| answer(&service, name.as_ref(), &pulse?));
    answers.take_until(async move { stop.wait().await }).boxed()
}

fn answer(
    service: &MemberService,
    name: Option<&CertifiedName>,
    pulse: &wire::PulseRequest,
) -> Result<wire::PulseResponse, Status> {
    service.check_name(name, pulse.envelope.as_ref())?;
    let from = service.check(pulse.envelope.as_ref())?;
    let vote = service.leader_vote(from, pulse.vote)?;
    service.election.pulses.receive(vote, pulse);
    let mut response = wire::PulseResponse::default();
    response.sent_micros = pulse.sent_micros;
    Ok(response)
}
