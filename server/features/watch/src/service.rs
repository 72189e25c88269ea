//! `calamus.v1.Watch`: committed changes as a stream, on any node. See [`crate`].

use calamus_host::access::Caller;
use calamus_host::access::rights::{Action, Rights};
use calamus_host::service::memory::respond;
use calamus_host::service::require;
use calamus_host::status::of_txn_error;
use calamus_memory::Account;
use calamus_proto::v1::watch_server::Watch;
use calamus_proto::v1::{WatchBatchesRequest, WatchBatchesResponse, WatchRequest};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use crate::{WatchStream, Watches};

#[calamus_proto::service]
impl Watch for Watches {
    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<WatchStream>, Status> {
        let watches = permit(self, &request, request.get_ref().clone())?;
        let account = Account::of(&request);
        let started = watches.start_within(&account, request.into_inner()).await;
        started
            .map(|messages| respond(&account, messages))
            .map_err(|error| of_txn_error(&error))
    }

    async fn watch_batches(
        &self,
        request: Request<WatchBatchesRequest>,
    ) -> Result<Response<BoxStream<WatchBatchesResponse>>, Status> {
        let watch = request.get_ref().watch.clone().unwrap_or_default();
        let watches = permit(self, &request, watch)?;
        let account = Account::of(&request);
        let messages = watches
            .start_batched(&account, request.into_inner())
            .await
            .map_err(|error| of_txn_error(&error))?;
        Ok(respond(&account, messages).map(|messages| Box::pin(messages) as _))
    }
}

/// Checks the caller, and returns the service in the form that the caller may use.
fn permit<T>(
    watches: &Watches,
    request: &Request<T>,
    watch: WatchRequest,
) -> Result<Watches, Status> {
    let reads_part = |rights: &Rights| rights.range(Action::Read, &watch.tree, None).is_err();
    let is_limited =
        Caller::of(request).with_user(|user| user.is_some_and(|(_, rights)| reads_part(rights)));
    let is_limited = is_limited.map_err(|error| of_txn_error(&error))?;
    require(request, || {
        let public = watches.public_trees().clone();
        move |rights: &Rights| rights.watch(&watch, &public)
    })?;
    // The bounds of a range delete are often keys, which this user may not be allowed to read.
    Ok(watches.clipping(is_limited))
}
