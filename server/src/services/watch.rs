//! `calamus.v1.Watch`: committed changes as a stream, on any node. See [`crate::watch`].

use calamus_proto::v1::watch_server::Watch;
use calamus_proto::v1::{WatchBatchesRequest, WatchBatchesResponse, WatchRequest};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::kv::require;
use crate::access::rights::Rights;
use crate::services::status::of_txn_error;
use crate::watch::{WatchStream, Watches};

#[tonic::async_trait]
impl Watch for Watches {
    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<WatchStream>, Status> {
        require_watch(&request, request.get_ref().clone())?;
        let started = self.start(request.into_inner()).await;
        started.map(Response::new).map_err(|error| of_txn_error(&error))
    }

    async fn watch_batches(
        &self,
        request: Request<WatchBatchesRequest>,
    ) -> Result<Response<BoxStream<WatchBatchesResponse>>, Status> {
        require_watch(&request, request.get_ref().watch.clone().unwrap_or_default())?;
        let started = self.start_batched(request.into_inner()).await;
        started.map(Response::new).map_err(|error| of_txn_error(&error))
    }
}

fn require_watch<T>(request: &Request<T>, watch: WatchRequest) -> Result<(), Status> {
    require(request, || move |rights: &Rights| rights.watch(&watch))
}
