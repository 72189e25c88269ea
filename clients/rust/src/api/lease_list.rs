//! Lists leases.

use calamus_proto::v1::{ListLeasesRequest, ListedLease};

use crate::api::client::Client;
use crate::model::outcome::ReadError;
use crate::retries::call::rpc;

impl Client {
    /// The leases that this user may describe, by ascending id. More than 1,000 are read in parts,
    /// and so not at one moment.
    ///
    /// # Errors
    /// If no node answers within the deadline.
    pub async fn list_leases(&self) -> Result<Vec<ListedLease>, ReadError> {
        let mut leases = Vec::<ListedLease>::new();
        loop {
            let mut request = ListLeasesRequest::default();
            request.after_id = leases.last().map_or(0, |last| last.lease_id);
            let page = self.retrier.read(rpc!(lease_list.list, request)).await?;
            leases.extend(page.leases);
            if !page.more {
                return Ok(leases);
            }
        }
    }
}
