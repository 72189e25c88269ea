//! `calamus.v1.TextIndexes`.

use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_host::access::Caller;
use calamus_host::database::Database;
use calamus_host::service::{Reply, reply, require_range};
use calamus_indexing::service;
use calamus_proto::v1::text_indexes_server::TextIndexes;
use calamus_proto::v1::{
    self, CreateTextIndexRequest, DropIndexRequest, DropIndexResponse, IndexStatus,
    ListIndexesRequest, ListTextIndexesResponse, RebuildTextIndexRequest, SearchTextRequest,
    SearchTextResponse,
};
use calamus_replication::layer::LayerError;
use tonic::Request;

use crate::kind::{Text, TextIndex, older_analysis};
use crate::{search, store};

pub struct TextService(pub Arc<Database>);

#[calamus_proto::service]
impl TextIndexes for TextService {
    async fn create(&self, request: Request<CreateTextIndexRequest>) -> Reply<v1::TextIndex> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let definition = request.definition.unwrap_or_default();
        let may_upgrade = request.upgrade_format;
        reply(service::create(&self.0, &caller, definition, may_upgrade, describe).await)
    }

    async fn rebuild(&self, request: Request<RebuildTextIndexRequest>) -> Reply<v1::TextIndex> {
        let caller = Caller::of(&request);
        let RebuildTextIndexRequest { tree, name, .. } = request.into_inner();
        reply(service::rebuild(&self.0, &caller, &tree, &name, describe).await)
    }

    async fn drop(&self, request: Request<DropIndexRequest>) -> Reply<DropIndexResponse> {
        reply(service::drop::<Text>(&self.0, request).await)
    }

    async fn list(&self, request: Request<ListIndexesRequest>) -> Reply<ListTextIndexesResponse> {
        let listed = service::list(&self.0, request, |state, indexes, point| {
            let mut response = ListTextIndexesResponse::default();
            for index in indexes {
                response.indexes.push(describe(state, index)?);
            }
            response.read_point = Some(point);
            Ok(response)
        });
        reply(listed.await)
    }

    async fn search(&self, mut request: Request<SearchTextRequest>) -> Reply<SearchTextResponse> {
        let query = request.get_mut().query.take().unwrap_or_default();
        require_range(&request, &query.tree, None)?;
        let answer = move |_: &SearchTextRequest, state: &ReadTxn, point| {
            let mut response = SearchTextResponse::default();
            response.found = Some(search::on_snapshot(state, &query)?);
            response.read_point = Some(point);
            Ok(response)
        };
        let calls = self.0.layer_calls();
        let answered = calls.query(request, |read| (read.consistency, read.at_least), answer);
        reply(answered.await)
    }
}

pub fn describe(state: &ReadTxn, index: TextIndex) -> Result<v1::TextIndex, LayerError> {
    let mut described = v1::TextIndex::default();
    let mut status = index.status_with_warnings(state)?;
    if let Some(successor) = index.successor(state)? {
        let rebuild = successor.status(state)?;
        status.warnings.push(progress_of(&index, &rebuild));
        described.rebuild = Some(rebuild);
    } else {
        status.warnings.extend(older_analysis(&index));
    }
    described.status = Some(status);
    described.analysis = index.version();
    described.unfolded = store::count(state, &index, store::TAIL)?;
    described.definition = Some(index.definition);
    Ok(described)
}

fn progress_of(index: &TextIndex, rebuild: &IndexStatus) -> String {
    if !rebuild.failure.is_empty() {
        return format!(
            "a rebuild has failed, and has left the old index in place: {}; then repeat `calamus text rebuild`",
            rebuild.failure
        );
    }
    format!(
        "{index} keeps its analysis until its rebuild ends, which has passed {} of {} keys",
        rebuild.built_keys, rebuild.tree_keys
    )
}
