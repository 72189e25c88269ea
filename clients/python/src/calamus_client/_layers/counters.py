"""Counters. An add or a reset must not run twice, so it goes through the session of `Client.run`."""

import builtins
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from .. import op
from .._errors import NotCommitted
from .._io import left
from .._reads import Reader
from .._retry import write_once, write_repeatable
from .._run.commits import Commits
from .._types import check_limit
from ..v1 import counters_pb2 as pb
from ..v1.kv_pb2 import Operation

# The most counters of a page, and of one request to merge.
PAGE_COUNTERS = 1000
# The size at which a request to merge takes no further counter.
MERGE_BYTES = 1 << 20


@dataclass(frozen=True)
class CounterCell:
    """What one cluster, a site, has added to a counter, and how much of that the latest reset has seen."""

    site: str
    sequence: int
    total: int
    reset_sequence: int
    reset_total: int


@dataclass(frozen=True)
class Counter:
    """Its value is the sum of `total - reset_total` over all cells."""

    name: str
    value: int
    cells: tuple[CounterCell, ...]


@dataclass(frozen=True)
class CounterPage:
    """A part of a collection, by name."""

    counters: list[Counter]
    next_after: str | None
    """Pass it as `after` to continue. None after the last page."""


class Counters:
    """A collection of counters, which separate clusters change alone and merge later. Created by `Client.counters`."""

    def __init__(self, reader: Reader, commits: Commits, collection: str) -> None:
        self._reader, self._commits, self._collection = reader, commits, collection
        self._nodes, self._timeout = reader.nodes, reader.timeout

    async def add(self, name: str, amount: int = 1) -> int:
        """Adds exactly once, also through a failover, and returns the new value. Raises as `Client.run`."""
        return await self._change(op.add_to_counter(self._collection, name, amount))

    async def reset(self, name: str) -> int:
        """Cancels what this site has seen, exactly once, and returns the value before. Raises as `add`."""
        return await self._change(op.reset_counter(self._collection, name))

    async def get(self, name: str) -> Counter:
        """A missing counter has the value 0 and no cells. Raises `ReadError`."""
        request = pb.GetCounterRequest(counter=pb.CounterName(collection=self._collection, name=name))
        response = await self._reader.call("Counters/Get", request, pb.GetCounterResponse)
        return _from_message(response.counter)

    async def list(self, prefix: str = "") -> builtins.list[Counter]:
        """Reads the counters whose names begin with `prefix`, page by page. Raises `ReadError`."""
        found = []
        after: str | None = ""
        while after is not None:
            page = await self.list_page(prefix, after=after)
            found += page.counters
            after = page.next_after
        return found

    async def list_page(self, prefix: str = "", *, after: str = "", limit: int = PAGE_COUNTERS) -> CounterPage:
        """As `list`, for up to 1,000 counters from one snapshot."""
        check_limit(limit)
        request = pb.ListCountersRequest(collection=self._collection, prefix=prefix, after=after, limit=limit)
        listed = await self._reader.call("Counters/List", request, pb.ListCountersResponse)
        counters = [_from_message(counter) for counter in listed.counters]
        return CounterPage(counters, counters[-1].name if listed.more else None)

    async def merge(self, counters: Iterable[Counter]) -> int:
        """Takes in counters that another site has listed, and returns how many had something new.

        Raises as `Client.txn`, and earlier parts then stay merged. It is always safe to repeat.
        """
        changed = 0
        for part in _split(counters):
            request = pb.MergeCountersRequest(collection=self._collection, counters=part)
            done = await write_repeatable(
                self._nodes, self._timeout, "Counters/Merge", request, pb.MergeCountersResponse
            )
            self._nodes.note_own_txn(done.txn.txn_id)
            changed += done.changed
        return changed

    async def merge_from(self, other: Counters) -> int:
        """Merges the whole collection of another cluster into this one. Raises as `list` and `merge`."""
        changed = 0
        after: str | None = ""
        while after is not None:
            page = await other.list_page(after=after)
            changed += await self.merge(page.counters)
            after = page.next_after
        return changed

    async def drop(self) -> int:
        """Removes the collection from this site, and returns the number of its counters.

        Raises as `Client.txn`.
        """
        request = pb.DropCountersRequest(collection=self._collection)
        response = await write_once(self._nodes, self._timeout, "Counters/Drop", request, pb.DropCountersResponse)
        self._nodes.note_own_txn(response.txn.txn_id)
        return response.dropped

    async def _change(self, operation: Operation) -> int:
        end = time.monotonic() + self._timeout
        while True:
            try:
                done = await self._commits.commit([operation])
                return done.counter_value(0)
            except NotCommitted as error:
                # If the session had expired, the next attempt opens another.
                if error.reason != "no_such_session" or not left(end):
                    raise


def _from_message(counter: pb.Counter) -> Counter:
    cells = tuple(
        CounterCell(cell.site, cell.sequence, int(cell.total), cell.reset_sequence, int(cell.reset_total))
        for cell in counter.cells
    )
    return Counter(counter.name, int(counter.value), cells)


def _to_message(counter: Counter) -> pb.Counter:
    message = pb.Counter(name=counter.name)
    for cell in counter.cells:
        message.cells.add(
            site=cell.site,
            sequence=cell.sequence,
            total=str(cell.total),
            reset_sequence=cell.reset_sequence,
            reset_total=str(cell.reset_total),
        )
    return message


def _split(counters: Iterable[Counter]) -> Iterator[list[pb.Counter]]:
    part = []
    size = 0
    for counter in counters:
        message = _to_message(counter)
        part.append(message)
        size += message.ByteSize()
        if len(part) == PAGE_COUNTERS or size >= MERGE_BYTES:
            yield part
            part, size = [], 0
    if part:
        yield part
