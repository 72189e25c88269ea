//! `calamus.v1.Watch`: committed changes as a stream, on any node. See [`crate::watch`].

use calamus_memory::Account;
use calamus_proto::v1::watch_server::Watch;
use calamus_proto::v1::{WatchBatchesRequest, WatchBatchesResponse, WatchRequest};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::kv::require;
use super::memory::respond;
use crate::access::rights::Rights;
use crate::services::status::of_txn_error;
use crate::watch::{WatchStream, Watches};

#[tonic::async_trait]
impl Watch for Watches {
    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<WatchStream>, Status> {
        require_watch(&request, request.get_ref().clone())?;
        let account = Account::of(&request);
        let started = self.start_within(&account, request.into_inner()).await;
        started.map(|messages| respond(&account, messages)).map_err(|error| of_txn_error(&error))
    }

    async fn watch_batches(
        &self,
        request: Request<WatchBatchesRequest>,
    ) -> Result<Response<BoxStream<WatchBatchesResponse>>, Status> {
        require_watch(&request, request.get_ref().watch.clone().unwrap_or_default())?;
        let account = Account::of(&request);
        let messages =
            self.start_batched(&account, request.into_inner()).await.map_err(|error| of_txn_error(&error))?;
        Ok(respond(&account, messages).map(|messages| Box::pin(messages) as _))
    }
}

fn require_watch<T>(request: &Request<T>, watch: WatchRequest) -> Result<(), Status> {
    require(request, || move |rights: &Rights| rights.watch(&watch))
}
