//! Calls of a service for which this crate has no methods, such as that of an added layer.

use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::api::client::Client;
use crate::model::outcome::{ReadError, TxnError};
use crate::retries::call::{IfUnknown, txn_error};
use crate::transport::connections::Connection;

impl Client {
    /// Makes a call of any service that only reads, with this client's credentials, failover and
    /// deadline.
    ///
    /// `send` makes one attempt, with the generated client of the service:
    ///
    /// ```no_run
    /// # use calamus_client::proto::{StatusRequest, cluster_client::ClusterClient};
    /// # async fn example(client: calamus_client::Client) -> Result<(), calamus_client::ReadError> {
    /// let send = |channel, request| async { ClusterClient::new(channel).status(request).await };
    /// let status = client.call_read(StatusRequest::default(), send).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If a node refuses the call for good, or none answers within the deadline.
    pub async fn call_read<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T, ReadError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = |node, _| attempt(node, message.clone(), &send);
        self.retrier.retry_read(call).await
    }

    /// As [`Self::call_read`], for a call that writes. It is sent again only while it is certain
    /// that no attempt has committed.
    ///
    /// # Errors
    /// If the call was not committed, or its outcome is unknown.
    pub async fn call_write<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T, TxnError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_change(IfUnknown::Stop, message, send).await
    }

    /// As [`Self::call_write`], but also sends the call again after an unknown outcome. Use it if a
    /// repeat does no harm, for example because the message names a session and a sequence.
    ///
    /// # Errors
    /// If the call was not committed, or its outcome is still unknown at the deadline.
    pub async fn call_idempotent<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T, TxnError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_change(IfUnknown::Repeat, message, send).await
    }

    async fn call_change<M: Clone, T, F>(
        &self,
        if_unknown: IfUnknown,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T, TxnError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = |node, _| attempt(node, message.clone(), &send);
        let deadline = self.options().deadline;
        let done = self.retrier.retry_write(if_unknown, deadline, call).await;
        let (answer, _) = done.map_err(txn_error)?;
        Ok(answer)
    }
}

async fn attempt<M, T, F>(
    node: Connection,
    message: M,
    send: &impl Fn(Channel, Request<M>) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let response = send(node.channel(), node.request(message)).await?;
    Ok(response.into_inner())
}
