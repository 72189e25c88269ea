//! Answers a node's `Pulse` stream; `transport/pulse/stream.rs` is the other end.

use std::sync::Arc;

use calamus_proto::raft::v1 as wire;
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Status, Streaming};

use super::MemberService;
use super::checks::wrong_certificate;
use crate::transport::CertifiedName;

/// One answer for each pulse. The stream ends with the first error, or when the node stops.
pub(super) fn answers(
    service: Arc<MemberService>,
    request: Request<Streaming<wire::PulseRequest>>,
) -> BoxStream<'static, Result<wire::PulseResponse, Status>> {
    let name: Option<CertifiedName> = request.extensions().get().cloned();
    let stop = service.core.stop.clone();
    let pulses = request.into_inner();
    let answers = pulses.map(move |pulse| answer(&service, name.as_ref(), pulse?));
    answers.take_until(async move { stop.wait().await }).boxed()
}

fn answer(
    service: &MemberService,
    name: Option<&CertifiedName>,
    pulse: wire::PulseRequest,
) -> Result<wire::PulseResponse, Status> {
    service.check_is_open()?;
    let from = service.check_node(name, pulse.envelope.clone())?;
    let is_older = pulse.node.is_empty();
    let mut vote = None;
    if is_older || pulse.vote.is_some() {
        service.sender(pulse.envelope.as_ref())?;
        vote = Some(service.leader_vote(from, pulse.vote)?);
    }
    let node = if is_older {
        let membership = service.core.membership();
        membership.get_node(&from.0).map(|node| node.name.clone())
    } else {
        Some(pulse.node.clone())
    };

    let mut response = wire::PulseResponse::default();
    response.sent_micros = pulse.sent_micros;
    let Some(node) = node else {
        return Ok(response);
    };
    if let Some(CertifiedName(name)) = name
        && **name != *node
    {
        return Err(wrong_certificate(name, &node));
    }
    service.groups.pulses().receive(&node, vote, pulse);
    Ok(response)
}
