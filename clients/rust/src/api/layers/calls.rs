//! How the reads and changes of layers reach a node.

use bytes::Bytes;
use calamus_proto::v1::{ReadPoint, SeenTxn, operation_result};
use prost::Message;
use tonic::Code;

use crate::api::client::Client;
use crate::model::committed::Committed;
use crate::model::outcome::{Failure, ReadError, TxnError};
use crate::retries::boxed::Call;
use crate::retries::call::IfUnknown;

impl Client {
    /// Runs a read that may take long, as [`crate::Tree::count`] does.
    pub(super) async fn layer_read<T: Send + 'static>(
        &self,
        call: impl Call<T>,
    ) -> Result<T, ReadError> {
        self.retrier.read_unhedged(call).await
    }

    /// Runs a change that has a call of its own.
    pub(super) async fn layer_change<T: Send + 'static>(
        &self,
        if_unknown: IfUnknown,
        call: impl Call<T>,
    ) -> Result<T, TxnError> {
        self.retrier.write(if_unknown, call).await
    }

    /// Makes later reads with a limit of age include this change.
    pub(super) fn note_change(&self, txn: Option<SeenTxn>) {
        let txn_id = txn.unwrap_or_default().txn_id;
        self.discovery().pool.note_own_txn(txn_id);
    }

    /// Makes later reads with a limit of age include all that this read has seen.
    pub(super) fn note_read(&self, point: Option<&ReadPoint>) {
        self.note_change(point.map(SeenTxn::from));
    }
}

pub(super) fn bad_answer(missing: &str) -> Failure {
    let text = format!("the node's response has no valid {missing}");
    Failure::new("bad_answer", text, Code::Unknown)
}

/// The protocol uses an empty token for "no further page".
pub(super) fn next_page(token: Bytes) -> Option<Bytes> {
    if token.is_empty() { None } else { Some(token) }
}

impl Committed {
    pub(super) fn layer_result<M: Message + Default>(&self, operation: usize) -> Option<M> {
        let operation_result::Kind::Layer(result) = self.raw_result(operation)? else {
            return None;
        };
        M::decode(result.response.clone()).ok()
    }
}
