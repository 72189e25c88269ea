//! Reads one key, for `Kv.Get` and for the gets of a stream.

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::misses::without_disk;
use calamus_host::service::consistency;
use calamus_host::service::memory::{error_of, memory_of};
use calamus_memory::Account;
use calamus_proto::v1::{Consistency, Entry, GetRequest, GetResponse};
use calamus_replication::error::TxnError;
use calamus_replication::layer::PublicTrees;
use prost::Message;

use crate::kv::KvService;
use crate::reads::{self, INLINE_BYTES};

/// Runs a get. Before it copies a value above [`INLINE_BYTES`], it awaits `turn` and then the
/// memory, without a snapshot.
pub async fn run(
    KvService { node, reads }: &KvService,
    account: &Account,
    request: GetRequest,
    turn: impl Future,
) -> Result<GetResponse, TxnError> {
    let GetRequest {
        tree,
        key,
        at_least,
        ..
    } = request;
    let consistency = consistency(request.consistency)?;
    reads::check_tree_name(node, &tree)?;
    reads::check_key(&key)?;
    let (txn, mut point) = node
        .read_at_least(consistency, at_least.unwrap_or_default())
        .await?;
    let public = node.public_trees();
    let lookup = match without_disk(|| find(&txn, public, &tree, &key, INLINE_BYTES)) {
        (lookup, None) => {
            drop(txn);
            lookup
        }
        (_, Some(misses)) => {
            node.load_missed(&txn, misses).await;
            let public = public.clone();
            let tree = tree.clone();
            let key = key.clone();
            let again = move || find(&txn, &public, &tree, &key, INLINE_BYTES);
            Box::pin(node.read_pages(again)).await
        }
    };
    let mut value_bytes = match lookup? {
        Lookup::Copied(entry) => {
            return Ok(GetResponse {
                entry,
                read_point: Some(point),
            });
        }
        Lookup::TooLarge(bytes) => bytes,
    };
    turn.await;
    loop {
        // The value may grow while the call waits.
        let max_bytes = value_bytes + value_bytes / 8;
        let memory = account
            .reserve_at_most(memory_of(1, max_bytes))
            .await
            .map_err(error_of)?;
        if consistency == Consistency::Local {
            point = node.local_point();
        }
        // A later snapshot includes all that the first one did, so it needs no second quorum round.
        let txn = node.engine().read();
        point.txn_id = txn.txn_id().0;
        let tree = tree.clone();
        let key = key.clone();
        let public = public.clone();
        let lookup =
            Box::pin(reads.run(move || find(&txn, &public, &tree, &key, max_bytes))).await??;
        match lookup {
            Lookup::Copied(entry) => {
                let answer = GetResponse {
                    entry,
                    read_point: Some(point),
                };
                account.queue(memory, || answer.encoded_len());
                return Ok(answer);
            }
            Lookup::TooLarge(bytes) => value_bytes = bytes,
        }
    }
}

enum Lookup {
    Copied(Option<Entry>),
    /// With the size of the value, in bytes.
    TooLarge(usize),
}

/// Copies an entry of at most `max_bytes`.
fn find(
    txn: &ReadTxn,
    public: &PublicTrees,
    tree: &str,
    key: &Bytes,
    max_bytes: usize,
) -> Result<Lookup, TxnError> {
    let Some(found) = txn.get(tree, key).map_err(reads::read_failed)? else {
        reads::check_tree_exists(txn, tree)?;
        return Ok(Lookup::Copied(None));
    };
    if found.value.len() > max_bytes {
        return Ok(Lookup::TooLarge(found.value.len()));
    }
    let stored = found.value.to_vec().map_err(reads::read_failed)?;
    let value = public.value_of(tree, stored.into());
    Ok(Lookup::Copied(Some(Entry {
        key: key.clone(),
        value,
        version: found.version.0,
    })))
}

#[cfg(test)]
mod tests {
    use calamus_engine::Database;

    use super::*;

    #[test]
    fn a_large_value_is_detected_before_it_is_copied() {
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let put_both = |txn: &mut calamus_engine::Batch| {
            txn.create_tree("t")?;
            txn.put("t", b"small", &vec![1; INLINE_BYTES])?;
            txn.put("t", b"large", &vec![2; INLINE_BYTES + 1])
        };
        database.write(put_both).unwrap();
        let lookup = |key: &'static str, limit| {
            find(
                &database.read(),
                &PublicTrees::default(),
                "t",
                &Bytes::from(key),
                limit,
            )
            .unwrap()
        };
        assert!(
            matches!(lookup("small", INLINE_BYTES), Lookup::Copied(Some(entry)) if entry.value.len() == INLINE_BYTES)
        );
        assert!(matches!(lookup("none", INLINE_BYTES), Lookup::Copied(None)));
        assert!(matches!(lookup("large", INLINE_BYTES), Lookup::TooLarge(_)));
        let Lookup::Copied(Some(copied)) = lookup("large", usize::MAX) else {
            panic!("the value was not copied")
        };
        assert!(copied.value == vec![2; INLINE_BYTES + 1] && copied.version == 1);
    }
}
