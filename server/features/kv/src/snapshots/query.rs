//! Answers the query of an index from a snapshot, together with its check.

use calamus_host::access::rights::Action;
use calamus_proto::v1::read_check::Keys;
use calamus_proto::v1::{IndexQuery, ReadCheck, SnapshotResponse};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::digest_of_page;
use prost::Message;

use super::{PAGE_BYTES, Snapshot};

impl Snapshot {
    pub(super) async fn answer_query(
        &self,
        query: IndexQuery,
    ) -> Result<SnapshotResponse, TxnError> {
        self.caller
            .require(|rights| rights.range(Action::Read, &query.tree, None))?;
        self.account.taken().await;
        let mut max_bytes = PAGE_BYTES + PAGE_BYTES / 8;
        loop {
            let reservation = self.account.wait_for(2 * max_bytes).await;
            let answer = self.copy_page(query.clone()).await?;
            let bytes = answer.encoded_len();
            if bytes <= max_bytes {
                self.account.queue(reservation, || bytes);
                return Ok(answer);
            }
            max_bytes = bytes;
        }
    }

    async fn copy_page(&self, query: IndexQuery) -> Result<SnapshotResponse, TxnError> {
        let Some(read) = self.database.index_reader() else {
            let text = "this node was built without indexes; use another";
            return Err(TxnError::invalid(reason::BAD_OPERATION, text));
        };
        let state = self.state.clone();
        let copy = move || {
            let page = read(&state, &query)?;
            let mut check = ReadCheck::default();
            check.tree.clone_from(&query.tree);
            check.keys = Some(Keys::Query(query));
            check.digest = digest_of_page(&page);
            check.txn_id = state.txn_id().0;

            let mut answer = SnapshotResponse::default();
            answer.entries = page.entries;
            answer.next_page = page.next_page;
            answer.check = Some(check);
            Ok(answer)
        };
        self.database.host.reads.run(copy).await?
    }
}
