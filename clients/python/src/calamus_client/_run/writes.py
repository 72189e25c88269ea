"""The buffered writes of one attempt, and what its reads see of them."""

import threading
from dataclasses import dataclass, field

from .._errors import Failure, NotCommitted
from ..v1 import kv_pb2 as kv
from .body import Body

INTEGER_BYTES = 8
INTEGERS = range(-(2**63), 2**63)


def to_int(tree: str, key: bytes, value: bytes | None) -> int:
    if value is None:
        return 0
    if len(value) != INTEGER_BYTES:
        message = f"the key {key!r} of the tree {tree!r} has {len(value)} bytes, and an integer has 8"
        raise Failure("not_an_integer", message).to(NotCommitted, "write integers with `add`")
    return int.from_bytes(value, "little", signed=True)


def contains(keys: kv.Range, key: bytes) -> bool:
    return key.startswith(keys.prefix) and keys.start <= key and (not keys.end or key < keys.end)


@dataclass(frozen=True)
class Pending:
    """What the writes do to one key: they may replace or delete its value, and then add to it."""

    replaces: bool = False
    value: bytes | None = None
    amounts: tuple[int, ...] = ()

    def leaves_key(self) -> bool:
        return self.value is not None or bool(self.amounts)

    def apply(self, tree: str, key: bytes, stored: kv.Entry | None) -> kv.Entry | None:
        value = self.value
        if not self.replaces and stored is not None:
            value = stored.value
        for amount in self.amounts:
            total = to_int(tree, key, value) + amount
            if total not in INTEGERS:
                message = f"adding {amount} to the key {key!r} of the tree {tree!r} exceeds 64 bits"
                raise Failure("overflow", message).to(NotCommitted, "add less")
            value = total.to_bytes(INTEGER_BYTES, "little", signed=True)
        return None if value is None else kv.Entry(key=key, value=value)


DELETED = Pending(replaces=True)


@dataclass
class TreeWrites:
    """An entry of `keys` is newer than each of the `deleted` ranges that contains it."""

    keys: dict[bytes, Pending] = field(default_factory=dict)
    deleted: list[kv.Range] = field(default_factory=list)

    def pending(self, key: bytes) -> Pending | None:
        if key in self.keys:
            return self.keys[key]
        if any(contains(keys, key) for keys in self.deleted):
            return DELETED
        return None

    def visible_keys(self, stored: dict[bytes, kv.Entry], covered: kv.Range) -> list[bytes]:
        """The keys that exist within one page after the writes, in no order."""
        untouched = [key for key in stored if self.pending(key) is None]
        written = [key for key, pending in self.keys.items() if pending.leaves_key() and contains(covered, key)]
        return untouched + written


class Writes:
    def __init__(self, body: Body) -> None:
        self._body = body
        self._operations: list[kv.Operation] = []
        self._trees: dict[str, TreeWrites] = {}
        self._lock = threading.Lock()

    def operations(self) -> list[kv.Operation]:
        with self._lock:
            return self._operations.copy()

    def replace(self, operation: kv.Operation, tree: str, key: bytes, value: bytes | None) -> None:
        with self._lock:
            self._append(operation)
            self._of(tree).keys[key] = Pending(replaces=True, value=value)

    def add(self, operation: kv.Operation, tree: str, key: bytes, amount: int) -> None:
        with self._lock:
            self._append(operation)
            writes = self._of(tree)
            before = writes.pending(key) or Pending()
            writes.keys[key] = Pending(before.replaces, before.value, (*before.amounts, amount))

    def delete_range(self, operation: kv.Operation, tree: str, keys: kv.Range) -> None:
        with self._lock:
            self._append(operation)
            writes = self._of(tree)
            writes.keys = {key: pending for key, pending in writes.keys.items() if not contains(keys, key)}
            writes.deleted.append(keys)

    def add_unseen(self, operation: kv.Operation) -> None:
        """Buffers a write that no read of the attempt can see."""
        with self._lock:
            self._append(operation)

    def has_written(self, tree: str) -> bool:
        with self._lock:
            writes = self._of(tree)
            return bool(writes.keys or writes.deleted)

    def pending(self, tree: str, key: bytes) -> Pending | None:
        with self._lock:
            return self._of(tree).pending(key)

    def so_far(self, tree: str) -> TreeWrites:
        """A copy, so that a scan does not see the writes that are made while it waits."""
        with self._lock:
            writes = self._of(tree)
            return TreeWrites(writes.keys.copy(), writes.deleted.copy())

    def _append(self, operation: kv.Operation) -> None:
        """The check is under the lock, so another thread's write either fails or is a part of the commit."""
        self._body.check_writable()
        self._operations.append(operation)

    def _of(self, tree: str) -> TreeWrites:
        return self._trees.setdefault(tree, TreeWrites())
