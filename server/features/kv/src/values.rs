//! `calamus.v1.Values`: the keys and values of a multi-value tree, in pages.

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::ReadError;
use calamus_host::service::{Reply, consistency, limit_age, reply, require_range};
use calamus_memory::{Account, FREE_BYTES, Reservation};
use calamus_proto::v1::values_server::Values;
use calamus_proto::v1::{KeyValues, ListValuesRequest, ListValuesResponse, ValuePlace};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use prost::Message;
use tonic::Request;

use crate::kv::KvService;
use crate::reads;

/// A page ends once it has this size.
const PAGE_BYTES: usize = 1 << 20;
/// A page of the smallest keys takes this many times its size in memory, together with its encoded
/// copy.
const MEMORY_FACTOR: usize = 4;
/// The size charged for each key and value, in addition to its bytes.
const OVERHEAD_BYTES: usize = 32;

#[calamus_proto::service]
impl Values for KvService {
    async fn list(&self, mut request: Request<ListValuesRequest>) -> Reply<ListValuesResponse> {
        limit_age(&self.node, &mut request, |read| &mut read.consistency).await?;
        let ListValuesRequest { tree, keys, .. } = request.get_ref();
        require_range(&request, tree, keys.as_ref())?;
        let account = Account::of(&request);
        reply(self.list_values(&account, request.into_inner()).await)
    }
}

impl KvService {
    async fn list_values(
        &self,
        account: &Account,
        request: ListValuesRequest,
    ) -> Result<ListValuesResponse, TxnError> {
        reads::check_tree_name(&self.node, &request.tree)?;
        let keys = reads::check_range(request.keys.as_ref(), "the range of keys")?;
        let values = reads::check_range(request.values.as_ref(), "the range of values")?;
        let seen = request.at_least.unwrap_or_default();
        let consistency = consistency(request.consistency)?;
        let (txn, point) = self.node.read_at_least(consistency, seen).await?;

        // A page may end anywhere. So the call never waits for memory, but gets a small page.
        let mut memory = Reservation::default();
        let is_granted = account.try_cover(&mut memory, MEMORY_FACTOR * PAGE_BYTES);
        let page_bytes = if is_granted {
            PAGE_BYTES
        } else {
            FREE_BYTES / MEMORY_FACTOR
        };
        let read = move || {
            reads::check_tree_exists(&txn, &request.tree)?;
            Ok::<_, TxnError>(page(&txn, &request, &keys, &values, page_bytes))
        };
        let page = self.reads.run(read).await??;
        let page = page.map_err(|error| match error {
            ReadError::OtherKind(_) => TxnError::invalid(
                reason::TREE_KIND,
                "this tree has one value under each key; read it with a get or a scan; nothing \
                 was read",
            ),
            other => reads::read_failed(other),
        })?;
        account.queue(memory, || page.encoded_len());
        Ok(ListValuesResponse {
            read_point: Some(point),
            ..page
        })
    }
}

fn page(
    txn: &ReadTxn,
    request: &ListValuesRequest,
    keys: &KeyRange,
    values: &KeyRange,
    page_bytes: usize,
) -> Result<ListValuesResponse, ReadError> {
    let mut page = ListValuesResponse::default();
    let Some(mut at) = txn.keys(&request.tree)? else {
        return Ok(page);
    };
    let from = request.from.clone().unwrap_or_default();
    let mut left = if request.limit == 0 {
        u32::MAX
    } else {
        request.limit
    };
    let mut bytes = 0;
    // The rights were checked for `keys`, so `from` must not lead out of them.
    let mut at_key = at.seek(keys.start().max(&from.key[..]))?;
    while at_key && keys.contains(at.key()) && page.next.is_none() {
        let key = Bytes::copy_from_slice(at.key());
        if left == 0 || bytes >= page_bytes {
            page.next = Some(ValuePlace {
                key,
                value: Bytes::new(),
            });
            break;
        }
        let mut cursor = at.values()?;
        let mut listed = Vec::new();
        let first = if key == from.key {
            values.start().max(&from.value[..])
        } else {
            values.start()
        };
        let mut at_value = !request.keys_only && cursor.seek(first)?;
        while at_value && values.contains(cursor.value()) {
            let value = Bytes::copy_from_slice(cursor.value());
            if left == 0 || bytes >= page_bytes {
                page.next = Some(ValuePlace {
                    key: key.clone(),
                    value,
                });
                break;
            }
            left -= 1;
            bytes += value.len() + OVERHEAD_BYTES;
            listed.push(value);
            at_value = cursor.next()?;
        }

        // A key without listed values counts as one entry.
        if listed.is_empty() {
            left -= 1;
        }
        bytes += key.len() + OVERHEAD_BYTES;
        page.keys.push(KeyValues {
            key,
            values: listed,
            count: cursor.count(),
            version: at.version().0,
        });
        at_key = at.next()?;
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use calamus_engine::Database;
    use calamus_proto::v1::Range;

    use super::*;

    #[test]
    fn a_page_is_bounded_and_stays_within_its_range_wherever_it_is_told_to_begin() {
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let fill = |txn: &mut calamus_engine::Batch| {
            txn.create_multi_tree("t")?;
            txn.add("t", b"a", b"secret")?;
            (0..1000).try_for_each(|n| {
                txn.add("t", b"b", format!("{n:02000}").as_bytes())
                    .map(drop)
            })
        };
        database.write(fill).unwrap();
        let keys = KeyRange::from_message(Some(&Range {
            prefix: "b".into(),
            ..Range::default()
        }))
        .unwrap();
        let from = Some(ValuePlace {
            key: "a".into(),
            value: "z".into(),
        });
        let request = ListValuesRequest {
            tree: "t".to_owned(),
            from,
            ..ListValuesRequest::default()
        };
        let first = page(
            &database.read(),
            &request,
            &keys,
            &KeyRange::all(),
            PAGE_BYTES,
        )
        .unwrap();
        let [listed] = &first.keys[..] else {
            panic!("{} keys", first.keys.len())
        };
        assert_eq!(
            (&listed.key[..], listed.count, listed.values.len()),
            (&b"b"[..], 1000, 517)
        );
        assert_eq!(first.next.unwrap().value, format!("{:02000}", 517));
    }
}
