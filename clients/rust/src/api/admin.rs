//! Operators' calls: cluster status and membership changes.

use calamus_proto::v1::{
    AddRequest, AddResponse, ChangeResponse, FreezeRequest, FreezeResponse, Member, ObserveRequest,
    PromoteRequest, RemoveRequest, ReplaceRequest, SeedFromRequest, StatusRequest, StatusResponse,
    TransferRequest,
};
use tonic::Response;

use crate::api::client::Client;
use crate::model::outcome::{ReadError, TxnError};
use crate::retries::call::{IfUnknown, rpc};
use crate::transport::attempt_error::AttemptError;
use crate::transport::connections::Connection;

/// Cluster status, membership and users. Like a transaction, a change is committed, not committed
/// or unknown.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) client: Client,
}

impl Client {
    /// Returns the handle for operators' calls. Part of the default feature `admin`.
    // Not `cfg`: programs that use version 0.1.0 with `default-features = false` must still
    // compile.
    #[cfg_attr(
        not(feature = "admin"),
        doc(hidden),
        deprecated(note = "enable the feature `admin`")
    )]
    pub fn cluster(&self) -> Cluster {
        Cluster {
            client: self.clone(),
        }
    }
}

impl Cluster {
    /// Returns one node's status and, with `all_nodes`, that of every member.
    ///
    /// # Errors
    /// If no node answers within the deadline.
    pub async fn status(&self, all_nodes: bool) -> Result<StatusResponse, ReadError> {
        self.client
            .retrier
            .read_unhedged(rpc!(cluster.status, StatusRequest { all_nodes }))
            .await
    }

    /// Returns the status of the node at this address, without retrying.
    ///
    /// # Errors
    /// If that node does not answer.
    pub async fn status_of(&self, address: &str) -> Result<StatusResponse, ReadError> {
        let request = StatusRequest { all_nodes: false };
        self.once(address, |node| async move {
            node.cluster()
                .status(node.request_to_any_cluster(request))
                .await
        })
        .await
    }

    /// Adds a node. Retried after an unknown outcome, because adding the same raft id twice changes
    /// nothing.
    ///
    /// # Errors
    /// If the change fails or its outcome is unknown.
    pub async fn add(&self, request: AddRequest) -> Result<AddResponse, TxnError> {
        self.client
            .retrier
            .write(IfUnknown::Repeat, rpc!(cluster.add, request.clone()))
            .await
    }

    /// Removes a member and returns the remaining ones. `force_cluster_id` is normally empty: see
    /// [`RemoveRequest`].
    ///
    /// # Errors
    /// If the change fails or its outcome is unknown.
    pub async fn remove(
        &self,
        name: &str,
        force_cluster_id: &str,
    ) -> Result<Vec<Member>, TxnError> {
        let request = RemoveRequest {
            name: name.to_owned(),
            force_cluster_id: force_cluster_id.to_owned(),
        };
        let call = rpc!(cluster.remove, request.clone());
        let response = self.client.retrier.write(IfUnknown::Stop, call).await?;
        Ok(response.members)
    }

    /// Promotes a member to voter once it has caught up. Call it again to poll the progress.
    ///
    /// # Errors
    /// If the request fails or its outcome is unknown.
    pub async fn promote(&self, name: &str) -> Result<ChangeResponse, TxnError> {
        let request = PromoteRequest {
            name: name.to_owned(),
        };
        let call = rpc!(cluster.promote, request.clone());
        self.client.retrier.write(IfUnknown::Repeat, call).await
    }

    /// Turns a member into an observer. `force_cluster_id` is as for [`Self::remove`].
    ///
    /// # Errors
    /// If the change fails or its outcome is unknown.
    pub async fn observe(
        &self,
        name: &str,
        force_cluster_id: &str,
    ) -> Result<ChangeResponse, TxnError> {
        let request = ObserveRequest {
            name: name.to_owned(),
            force_cluster_id: force_cluster_id.to_owned(),
        };
        self.client
            .retrier
            .write(IfUnknown::Repeat, rpc!(cluster.observe, request.clone()))
            .await
    }

    /// Replaces a member with a differently named node, once that node has caught up. Call it again
    /// to poll the progress.
    ///
    /// # Errors
    /// If the request fails or its outcome is unknown.
    pub async fn replace(&self, request: ReplaceRequest) -> Result<ChangeResponse, TxnError> {
        self.client
            .retrier
            .write(IfUnknown::Repeat, rpc!(cluster.replace, request.clone()))
            .await
    }

    /// Transfers leadership to the named voter, or to the most up-to-date one if `to` is empty.
    /// Returns the new leader's name.
    ///
    /// # Errors
    /// If the change fails or its outcome is unknown.
    pub async fn transfer(&self, to: &str) -> Result<String, TxnError> {
        let request = TransferRequest { to: to.to_owned() };
        let call = rpc!(cluster.transfer, request.clone());
        let response = self.client.retrier.write(IfUnknown::Stop, call).await?;
        self.client.discovery().refresh().await;
        Ok(response.leader)
    }

    /// Makes the node at this address stop or resume accepting transactions.
    ///
    /// # Errors
    /// If that node does not answer.
    pub async fn freeze(&self, address: &str, frozen: bool) -> Result<FreezeResponse, ReadError> {
        self.once(address, |node| async move {
            node.cluster()
                .freeze(node.request(FreezeRequest { frozen }))
                .await
        })
        .await
    }

    /// Sets the preferred seeding source of the node at this address: `any`, `leader`, `node:NAME`,
    /// or `backup:TARGET` for one of its configured targets.
    ///
    /// # Errors
    /// If that node does not answer, or rejects the source.
    pub async fn seed_from(&self, address: &str, from: &str) -> Result<(), ReadError> {
        let request = SeedFromRequest {
            from: from.to_owned(),
        };
        self.once(address, |node| async move {
            node.cluster()
                .seed_from(node.request_to_any_cluster(request))
                .await
        })
        .await
        .map(drop)
    }

    /// Calls one node, without retrying.
    async fn once<T, F>(
        &self,
        address: &str,
        call: impl FnOnce(Connection) -> F,
    ) -> Result<T, ReadError>
    where
        F: Future<Output = Result<Response<T>, tonic::Status>>,
    {
        let wait = self.client.options().attempt_timeout;
        let pool = &self.client.discovery().pool;
        let answer = tokio::time::timeout(wait, async {
            let node = pool.connect(address).await?;
            let response = call(node.clone()).await;
            response
                .map(Response::into_inner)
                .map_err(|status| pool.evict_if_broken(&node, AttemptError::of(&status, address)))
        });
        let answer = answer
            .await
            .unwrap_or_else(|_| Err(AttemptError::silent(address, wait)));
        answer.map_err(|error| ReadError(error.failure))
    }
}
