//! Calls to single nodes, for loads that need no client's retries or cannot use them.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_proto::ERROR_DETAIL_METADATA;
use calamus_proto::v1::ErrorDetail;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::cluster::cluster;
use crate::plan::one_of;

/// How long a caller waits for an answer.
pub const CALL_LIMIT: Duration = Duration::from_millis(1500);

/// One connection to each node, by its address.
#[derive(Default)]
pub struct Nodes(Mutex<BTreeMap<String, Channel>>);

pub fn any_address() -> String {
    one_of(&cluster().addresses())
}

pub fn endpoint_of(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).expect("it is an address")
}

/// The reason in an error of Calamus' own API. It is empty if no node has made that error.
pub fn reason_of(status: &Status) -> String {
    let encoded = status.metadata().get_bin(ERROR_DETAIL_METADATA);
    let bytes = encoded.and_then(|value| value.to_bytes().ok());
    let detail = ErrorDetail::decode(bytes.unwrap_or_default());
    detail.expect("a node has encoded it").reason
}

impl Nodes {
    /// Makes a call, and waits for at most [`CALL_LIMIT`].
    pub async fn call<T, F>(
        &self,
        address: &str,
        send: impl FnOnce(Channel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let channel = self.channel_to(address);
        let Ok(answer) = timeout(CALL_LIMIT, send(channel)).await else {
            // The connection may lead to a machine that has lost its power since.
            self.0.lock().remove(address);
            return Err(Status::deadline_exceeded("it has no answer"));
        };
        Ok(answer?.into_inner())
    }

    /// The same on a random node.
    pub async fn call_any<T, F>(&self, send: impl FnOnce(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call(&any_address(), send).await
    }

    fn channel_to(&self, address: &str) -> Channel {
        let mut channels = self.0.lock();
        let channel = channels.entry(address.to_owned());
        channel
            .or_insert_with(|| endpoint_of(address).connect_lazy())
            .clone()
    }
}
