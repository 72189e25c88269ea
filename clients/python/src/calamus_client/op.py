"""The operations of a transaction. For any other, build a `calamus_client.v1.kv_pb2.Operation`."""

import warnings

from ._types import Data, to_bytes, to_range
from .v1 import kv_pb2 as kv


def put(tree: str, key: Data, value: Data) -> kv.Operation:
    """Creates the tree if it is missing. Result: `put.previous_version`, 0 for a new key."""
    return kv.Operation(put=kv.Put(tree=tree, key=to_bytes(key), value=to_bytes(value)))


def delete(tree: str, key: Data) -> kv.Operation:
    """Result: `delete.previous_version`, 0 for a missing key."""
    return kv.Operation(delete=kv.Delete(tree=tree, key=to_bytes(key)))


def delete_range(
    tree: str, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None
) -> kv.Operation:
    """Deletes the keys with `prefix`, or from `start` to before `end`. Result: `delete_range.deleted`."""
    for name, bound in (("prefix", prefix), ("start", start)):
        if bound in ("", b""):
            warnings.warn(f"`{name}` is empty, so it does not limit the keys to delete", stacklevel=2)
    keys = to_range(b"" if prefix is None else prefix, b"" if start is None else start, end)
    return kv.Operation(delete_range=kv.DeleteRange(tree=tree, range=keys))


def get(tree: str, key: Data) -> kv.Operation:
    """Result: `get.entry`, if `get.HasField("entry")`."""
    return kv.Operation(get=kv.GetOperation(tree=tree, key=to_bytes(key)))


def add(tree: str, key: Data, amount: int) -> kv.Operation:
    """Adds to a signed integer of 8 bytes, little endian. A missing key counts as 0. Result: `add.value`."""
    return kv.Operation(add=kv.Add(tree=tree, key=to_bytes(key), amount=amount))


def put_next(tree: str, prefix: Data, value: Data) -> kv.Operation:
    """Writes under `prefix` and the next number. Result: `put_next.key` and `put_next.number`."""
    return kv.Operation(put_next=kv.PutNext(tree=tree, prefix=to_bytes(prefix), value=to_bytes(value)))
