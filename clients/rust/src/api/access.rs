//! Operators' calls: users and roles.

use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{
    ChangeAccessRequest, ChangeAccessResponse, ListAccessRequest, ListAccessResponse,
    WhoAmIRequest, WhoAmIResponse,
};

use crate::api::admin::Cluster;
use crate::model::outcome::{ReadError, TxnError};
use crate::retries::call::{IfUnknown, rpc};

impl Cluster {
    /// Returns the name and the roles that the cluster knows this client by.
    ///
    /// # Errors
    /// If the client is not identified, or no node answers within the deadline.
    pub async fn who_am_i(&self) -> Result<WhoAmIResponse, ReadError> {
        self.client
            .retrier
            .read_unhedged(rpc!(auth.who_am_i, WhoAmIRequest {}))
            .await
    }

    /// Lists all users and roles.
    ///
    /// # Errors
    /// If the client may not manage users, or no node answers within the deadline.
    pub async fn access(&self) -> Result<ListAccessResponse, ReadError> {
        self.client
            .retrier
            .read_unhedged(rpc!(auth.list, ListAccessRequest {}))
            .await
    }

    /// Changes a user or a role, or turns access control on or off.
    ///
    /// # Errors
    /// If the change fails or its outcome is unknown.
    pub async fn change_access(&self, change: Change) -> Result<ChangeAccessResponse, TxnError> {
        let request = ChangeAccessRequest {
            change: Some(change),
        };
        self.client
            .retrier
            .write(IfUnknown::Stop, rpc!(auth.change, request.clone()))
            .await
    }
}
