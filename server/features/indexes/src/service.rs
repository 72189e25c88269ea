//! `calamus.v1.Indexes`.

use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_host::access::Caller;
use calamus_host::database::Database;
use calamus_host::service::{Reply, reply, require_range};
use calamus_indexing::{Index, service};
use calamus_proto::v1::indexes_server::Indexes;
use calamus_proto::v1::{
    self, CreateIndexRequest, DropIndexRequest, DropIndexResponse, ListIndexesRequest,
    ListIndexesResponse, QueryIndexRequest, QueryIndexResponse,
};
use calamus_replication::layer::LayerError;
use tonic::Request;

use crate::query;
use crate::secondary::Secondary;

pub struct IndexService(pub Arc<Database>);

#[calamus_proto::service]
impl Indexes for IndexService {
    async fn create(&self, request: Request<CreateIndexRequest>) -> Reply<v1::Index> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let definition = request.definition.unwrap_or_default();
        reply(
            service::create(
                &self.0,
                &caller,
                definition,
                request.upgrade_format,
                describe,
            )
            .await,
        )
    }

    async fn drop(&self, request: Request<DropIndexRequest>) -> Reply<DropIndexResponse> {
        reply(service::drop::<Secondary>(&self.0, request).await)
    }

    async fn list(&self, request: Request<ListIndexesRequest>) -> Reply<ListIndexesResponse> {
        let listed = service::list(&self.0, request, |state, indexes, point| {
            let mut response = ListIndexesResponse::default();
            for index in indexes {
                response.indexes.push(describe(state, index)?);
            }
            response.read_point = Some(point);
            Ok(response)
        });
        reply(listed.await)
    }

    async fn query(&self, mut request: Request<QueryIndexRequest>) -> Reply<QueryIndexResponse> {
        let query = request.get_mut().query.take().unwrap_or_default();
        require_range(&request, &query.tree, None)?;
        let answer = move |_: &QueryIndexRequest, state: &ReadTxn, point| {
            let mut response = QueryIndexResponse::default();
            response.page = Some(query::page(state, &query)?);
            response.read_point = Some(point);
            Ok(response)
        };
        let calls = self.0.layer_calls();
        reply(
            calls
                .query(request, |read| (read.consistency, read.at_least), answer)
                .await,
        )
    }
}

fn describe(state: &ReadTxn, index: Index<Secondary>) -> Result<v1::Index, LayerError> {
    let mut described = v1::Index::default();
    described.status = Some(index.status_with_warnings(state)?);
    described.definition = Some(index.definition);
    Ok(described)
}
