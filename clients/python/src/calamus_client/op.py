"""The operations of `Client.txn` and `Session.txn`."""

from typing import Unpack

from ._layers.queries import IndexValue, QueryOptions, SearchOptions, to_query, to_search
from ._layers.samples import Series, to_message
from ._types import (
    OMITTED,
    AnyLease,
    Data,
    check_limit,
    range_to_delete,
    required,
    to_bytes,
    to_operation,
    to_range,
    to_ttl_ms,
)
from .v1 import kv_pb2 as kv
from .v1.counters_pb2 import CounterAdd, CounterName
from .v1.series_pb2 import AppendSamplesRequest
from .v1.transactions_pb2 import AddExpiring, Extension, PutExpiring


def put(
    tree: str,
    key: Data,
    value: Data,
    *,
    ttl: float | None = None,
    lease: AnyLease | int | None = None,
    tree_must_exist: bool = False,
) -> kv.Operation:
    """Creates the tree if it is missing. Result: `put.previous_version`, 0 for a new key.

    The key is deleted after `ttl` seconds (1 ms to ten years), or at the end of `lease`, which may be a lease's id.
    """
    if ttl is not None and lease is not None:
        raise ValueError("a key cannot have both `ttl` and `lease`; give one of them")
    write = kv.Put(tree=tree, key=to_bytes(key), value=to_bytes(value), tree_must_exist=tree_must_exist)
    if ttl is not None:
        return to_operation(Extension(put_expiring=PutExpiring(put=write, ttl_ms=to_ttl_ms(ttl))))
    if lease is not None:
        lease_id = lease if isinstance(lease, int) else lease.id
        return kv.Operation(put_leased=kv.PutLeased(put=write, lease_id=lease_id))
    return kv.Operation(put=write)


def delete(tree: str, key: Data) -> kv.Operation:
    """Result: `delete.previous_version`, 0 for a missing key."""
    return kv.Operation(delete=kv.Delete(tree=tree, key=to_bytes(key)))


def delete_range(tree: str, *, prefix: Data = OMITTED, start: Data = OMITTED, end: Data | None = None) -> kv.Operation:
    """Deletes the keys with `prefix`, or from `start` to before `end`. Result: `delete_range.deleted`."""
    keys = range_to_delete(prefix, start, end)
    return kv.Operation(delete_range=kv.DeleteRange(tree=tree, range=keys))


def get(tree: str, key: Data) -> kv.Operation:
    """Result: `get.entry`, if `get.HasField("entry")`."""
    return kv.Operation(get=kv.GetOperation(tree=tree, key=to_bytes(key)))


def scan(
    tree: str,
    *,
    prefix: Data = b"",
    start: Data = b"",
    end: Data | None = None,
    limit: int = 1000,
    reverse: bool = False,
) -> kv.Operation:
    """Reads at most 1,000 entries. Result: `scan.entries` and `scan.more`."""
    check_limit(limit)
    keys = to_range(prefix, start, end)
    return kv.Operation(scan=kv.ScanOperation(tree=tree, range=keys, limit=limit, reverse=reverse))


def add(tree: str, key: Data, amount: int, *, ttl: float | None = None) -> kv.Operation:
    """Adds to a signed integer of 8 bytes, little endian. A missing key counts as 0. Result: `add.value`.

    The key gets a lifetime of `ttl` seconds, unless it has one.
    """
    write = kv.Add(tree=tree, key=to_bytes(key), amount=required("amount", amount))
    if ttl is not None:
        return to_operation(Extension(add_expiring=AddExpiring(add=write, ttl_ms=to_ttl_ms(ttl))))
    return kv.Operation(add=write)


def put_next(tree: str, prefix: Data, value: Data) -> kv.Operation:
    """Writes under `prefix` and the next number. Result: `put_next.key` and `put_next.number`."""
    return kv.Operation(put_next=kv.PutNext(tree=tree, prefix=to_bytes(prefix), value=to_bytes(value)))


def create_tree(tree: str) -> kv.Operation:
    """Creates an empty tree. Result: `tree.changed`."""
    return kv.Operation(create_tree=kv.CreateTree(tree=tree))


def drop_tree(tree: str) -> kv.Operation:
    """Deletes a tree with all its entries. Result: `tree.changed`."""
    return kv.Operation(drop_tree=kv.DropTree(tree=tree))


def rename_tree(tree: str, new_name: str) -> kv.Operation:
    """The entries keep their versions. Result: `tree.changed`."""
    return kv.Operation(rename_tree=kv.RenameTree(tree=tree, new_name=new_name))


def keep_previous(tree: str, keep: bool = True) -> kv.Operation:
    """Sets whether watches can see the values that writes replace in this tree. Result: `tree.changed`."""
    return kv.Operation(keep_previous=kv.KeepPrevious(tree=tree, keep=required("keep", keep)))


def add_value(tree: str, key: Data, value: Data) -> kv.Operation:
    """Adds 1 to 2,048 bytes to a key's set. Creates a missing multi-value tree. Result: `values_changed.count`."""
    return kv.Operation(add_value=kv.AddValue(tree=tree, key=to_bytes(key), value=to_bytes(value)))


def remove_value(tree: str, key: Data, value: Data) -> kv.Operation:
    """Removes a value, and the key with its last value. Result: `values_changed.count`."""
    return kv.Operation(remove_value=kv.RemoveValue(tree=tree, key=to_bytes(key), value=to_bytes(value)))


def remove_values(
    tree: str, key: Data, *, prefix: Data = OMITTED, start: Data = OMITTED, end: Data | None = None
) -> kv.Operation:
    """Removes a range of a key's values. Result: `values_changed.count`."""
    values = range_to_delete(prefix, start, end)
    return kv.Operation(remove_values=kv.RemoveValues(tree=tree, key=to_bytes(key), range=values))


def get_values(
    tree: str,
    key: Data,
    *,
    prefix: Data = b"",
    start: Data = b"",
    end: Data | None = None,
    limit: int = 1000,
    reverse: bool = False,
) -> kv.Operation:
    """Reads at most 1,000 of a key's values. Result: `get_values.found.values` and `get_values.more`."""
    check_limit(limit)
    values = to_range(prefix, start, end)
    read = kv.GetValues(tree=tree, key=to_bytes(key), range=values, limit=limit, reverse=reverse)
    return kv.Operation(get_values=read)


def query_index(tree: str, index: str, *equal: IndexValue, **options: Unpack[QueryOptions]) -> kv.Operation:
    """As `Index.query_page`. Result: `Committed.index_page`."""
    return to_operation(Extension(query_index=to_query(tree, index, equal, **options)))


def search_text(tree: str, index: str, query: str, **options: Unpack[SearchOptions]) -> kv.Operation:
    """As `TextIndex.search`. Result: `Committed.text_matches`."""
    return to_operation(Extension(search_text=to_search(tree, index, query, **options)))


def add_to_counter(collection: str, name: str, amount: int = 1) -> kv.Operation:
    """Adds a signed integer of 64 bits. Result: `Committed.counter_value`, after the add."""
    write = CounterAdd(collection=collection, name=name, amount=required("amount", amount))
    return to_operation(Extension(add_to_counter=write))


def reset_counter(collection: str, name: str) -> kv.Operation:
    """Cancels what this site has seen. Result: `Committed.counter_value`, before the reset."""
    return to_operation(Extension(reset_counter=CounterName(collection=collection, name=name)))


def append_samples(collection: str, *series: Series) -> kv.Operation:
    """Writes up to 100,000 samples of up to 10,000 series. Result: `Committed.samples_too_old`."""
    request = AppendSamplesRequest(collection=collection, series=[to_message(one) for one in series])
    return to_operation(Extension(append_samples=request))
