"""What the function of a run reads and writes with."""

from typing import Unpack

from .. import op
from .._errors import Failure, NotCommitted
from .._layers.queries import IndexValue, QueryOptions, SearchOptions, read_all, to_query, to_search
from .._layers.samples import Series
from .._types import OMITTED, AnyLease, Data, check_limit, range_to_delete, to_bytes, to_operation, to_range
from ..v1 import kv_pb2 as kv
from ..v1.indexes_pb2 import IndexQuery
from ..v1.text_pb2 import TextMatches
from ..v1.transactions_pb2 import Extension, SnapshotRequest, SnapshotResponse
from .body import Body
from .snapshot import Snapshot
from .writes import Writes, to_int

PAGE_ENTRIES = 1000


class Transaction:
    """One attempt of `Client.run`. It reads plain trees at one snapshot, and a missing tree is empty.

    Writes are buffered until the commit, and reads see them, with version 0. Reads raise `NotCommitted`. Every method
    raises `RuntimeError` after the attempt.
    """

    def __init__(self, body: Body, snapshot: Snapshot, writes: Writes) -> None:
        self._body, self._snapshot, self._writes = body, snapshot, writes

    async def get(self, tree: str, key: Data) -> kv.Entry | None:
        """Reads one key. Returns None if it is missing."""
        self._body.check_readable()
        key = to_bytes(key)
        pending = self._writes.pending(tree, key)
        if pending and pending.replaces:
            return pending.apply(tree, key, None)
        response = await self._snapshot.read(SnapshotRequest(tree=tree, key=key))
        stored = response.entries[0] if response.entries else None
        return pending.apply(tree, key, stored) if pending else stored

    async def get_int(self, tree: str, key: Data) -> int:
        """Reads an integer that `add` wrote. A missing key is 0. Another value fails with "not_an_integer"."""
        entry = await self.get(tree, key)
        return 0 if entry is None else to_int(tree, entry.key, entry.value)

    async def scan(
        self,
        tree: str,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[kv.Entry]:
        """Reads the keys with `prefix`, or from `start` to before `end`. Only the part that was read can conflict."""
        check_limit(limit)
        self._body.check_readable()
        own = self._writes.so_far(tree)
        keys = to_range(prefix, start, end)
        found: list[kv.Entry] = []
        hidden = 0
        while True:
            # Pages grow while own deletes hide their entries, so that a small limit does not take a call for each.
            wanted = PAGE_ENTRIES if limit is None else min(limit - len(found) + hidden // 2, PAGE_ENTRIES)
            page = await self._snapshot.read(SnapshotRequest(tree=tree, range=keys, limit=wanted, reverse=reverse))
            stored = {entry.key: entry for entry in page.entries}
            visible = own.visible_keys(stored, page.check.range)
            for key in sorted(visible, reverse=reverse):
                pending = own.keys.get(key)
                entry = pending.apply(tree, key, stored.get(key)) if pending else stored[key]
                assert entry is not None
                found.append(entry)
                if len(found) == limit:
                    return found
            if not page.HasField("rest"):
                return found
            hidden += max(len(stored) - len(visible), 0)
            keys = page.rest

    async def count(self, tree: str, *, prefix: Data = b"", start: Data = b"", end: Data | None = None) -> int:
        """Counts the keys of a range. Only an insert or a delete conflicts with that."""
        self._body.check_readable()
        own = self._writes.so_far(tree)
        keys = to_range(prefix, start, end)
        total = 0
        while True:
            page = await self._snapshot.read(SnapshotRequest(tree=tree, range=keys, limit=PAGE_ENTRIES, keys_only=True))
            stored = {entry.key: entry for entry in page.entries}
            total += len(own.visible_keys(stored, page.check.range))
            if not page.HasField("rest"):
                return total
            keys = page.rest

    async def query(self, tree: str, index: str, *equal: IndexValue, **options: Unpack[QueryOptions]) -> list[kv.Entry]:
        """As `Index.query`. A document that enters, leaves or changes the answer conflicts with it.

        An index cannot show the attempt's own writes. So after a write to that tree, it fails with "query_after_write".
        """
        self._check_unwritten(tree, index)

        async def read_page(query: IndexQuery) -> SnapshotResponse:
            return await self._snapshot.read(SnapshotRequest(tree=tree, query=query))

        return await read_all(to_query(tree, index, equal, **options), options.get("limit"), read_page)

    async def search(self, tree: str, index: str, query: str, **options: Unpack[SearchOptions]) -> TextMatches:
        """As `TextIndex.search`. A change of the matches, their order or their total conflicts. Fails as `query`."""
        self._check_unwritten(tree, index)
        response = await self._snapshot.read(
            SnapshotRequest(tree=tree, search=to_search(tree, index, query, **options))
        )
        return response.found

    def put(
        self, tree: str, key: Data, value: Data, *, ttl: float | None = None, lease: AnyLease | int | None = None
    ) -> None:
        """Writes one value. The key is deleted `ttl` seconds after the commit, or at the end of `lease`."""
        self._body.check_writable()
        operation = op.put(tree, key, value, ttl=ttl, lease=lease)
        self._writes.replace(operation, tree, to_bytes(key), to_bytes(value))

    def add(self, tree: str, key: Data, amount: int, *, ttl: float | None = None) -> None:
        """As `op.add`. It conflicts with nothing, unless the transaction also reads the key."""
        self._body.check_writable()
        self._writes.add(op.add(tree, key, amount, ttl=ttl), tree, to_bytes(key), amount)

    def delete(self, tree: str, key: Data) -> None:
        """Deletes one key, if it exists."""
        self._body.check_writable()
        key = to_bytes(key)
        operation = to_operation(Extension(discard=kv.Delete(tree=tree, key=key)))
        self._writes.replace(operation, tree, key, None)

    def delete_range(
        self, tree: str, *, prefix: Data = OMITTED, start: Data = OMITTED, end: Data | None = None
    ) -> None:
        """Deletes the keys with `prefix`, or from `start` to before `end`."""
        self._body.check_writable()
        keys = range_to_delete(prefix, start, end)
        operation = to_operation(Extension(discard_range=kv.DeleteRange(tree=tree, range=keys)))
        self._writes.delete_range(operation, tree, keys)

    def add_to_counter(self, collection: str, name: str, amount: int = 1) -> None:
        """As `op.add_to_counter`. It conflicts with nothing."""
        self._body.check_writable()
        self._writes.add_unseen(op.add_to_counter(collection, name, amount))

    def append_samples(self, collection: str, *series: Series) -> None:
        """As `op.append_samples`. It conflicts with nothing."""
        self._body.check_writable()
        self._writes.add_unseen(op.append_samples(collection, *series))

    def _check_unwritten(self, tree: str, index: str) -> None:
        self._body.check_readable()
        if self._writes.has_written(tree):
            message = f"the index {index!r} cannot show what this transaction has written to the tree {tree!r}"
            raise Failure("query_after_write", message).to(NotCommitted, "query before the first write to that tree")
