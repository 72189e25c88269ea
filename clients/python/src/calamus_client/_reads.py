"""Reads outside transactions, and how recent their data must be."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

from google.protobuf.message import Message

from ._errors import Failure, ReadError
from ._fork import Owner
from ._io import MAX_AGE_KEY, Holding, Metadata, Mutex
from ._nodes import Nodes, NodeStream
from ._retry import Tries, read
from ._types import Position
from .v1 import counters_pb2, indexes_pb2, series_pb2, text_pb2
from .v1 import kv_pb2 as kv
from .v1.values_pb2 import ListValuesRequest, ListValuesResponse

type ReadRequest = (
    kv.GetRequest
    | kv.ScanRequest
    | kv.CountRequest
    | kv.ListTreesRequest
    | ListValuesRequest
    | indexes_pb2.ListIndexesRequest
    | indexes_pb2.QueryIndexRequest
    | text_pb2.SearchTextRequest
    | counters_pb2.GetCounterRequest
    | counters_pb2.ListCountersRequest
    | counters_pb2.ListCounterCollectionsRequest
    | series_pb2.QuerySeriesRequest
    | series_pb2.ListSeriesCollectionsRequest
)


@dataclass(frozen=True)
class Reader:
    """Its reads are linearizable by default, and raise `ReadError`."""

    nodes: Nodes
    timeout: float
    max_age_ms: int | None = None
    is_local: bool = False
    at_least: Position | None = None

    async def call[M: Message](self, method: str, request: ReadRequest, response: type[M]) -> M:
        self._set_consistency(request)
        return await read(self.nodes, self.timeout, method, request, response, self._hints())

    async def trees(self, listing: kv.ListTreesRequest) -> Sequence[kv.TreeDescription]:
        self._set_consistency(listing)
        request = kv.DescribeTreesRequest(list=listing)
        response = await read(
            self.nodes, self.timeout, "Kv/DescribeTrees", request, kv.DescribeTreesResponse, self._hints()
        )
        return list(response.trees)

    async def scan(self, request: kv.ScanRequest) -> Scan:
        self._set_consistency(request)

        async def attempt(node: str, end: float) -> Scan:
            stream, first = await self.nodes.stream(node, "Kv/Scan", request, kv.ScanResponse, end, self._hints())
            return Scan(stream, first, self.timeout, self.nodes.io.mutex())

        try:
            return await Tries(self.nodes, self.timeout, is_read=True).run(attempt)
        except Failure as failure:
            raise failure.to(ReadError) from None

    async def values(self, request: ListValuesRequest) -> Values:
        values = Values(self, request)
        await values._read_page()
        return values

    def _set_consistency(self, request: ReadRequest) -> None:
        if self.is_local:
            request.consistency = kv.CONSISTENCY_LOCAL
        if self.at_least:
            request.at_least.txn_id = self.at_least.txn_id
            request.at_least.timeline = self.at_least.timeline

    def _hints(self) -> Metadata:
        if self.max_age_ms is None:
            return ()
        return ((MAX_AGE_KEY, str(self.max_age_ms)), ("calamus-own-txn", str(self.nodes.own_txn)))


class Scan:
    """Yields the entries of a range, all from one snapshot. Created by `Client.scan`."""

    position: Position
    """The snapshot. A watch after it misses no change."""
    read_point: kv.ReadPoint
    """Has the name of the `node` that serves the scan, and the `age_micros` of a local read."""

    def __init__(
        self, stream: NodeStream[kv.ScanResponse], first: kv.ScanResponse, timeout: float, reading: Mutex
    ) -> None:
        self.position = Position(first.read_point.txn_id, first.read_point.timeline)
        self.read_point = first.read_point
        self._stream, self._timeout = stream, timeout
        self._owner, self._reading = Owner(), reading
        self._entries = deque(first.entries)
        self._has_ended = False
        self._broken: Failure | None = None

    def close(self) -> None:
        """Frees the node's snapshot before the end of the range. Dropping the scan does so too."""
        self._has_ended = True
        self._entries.clear()
        self._stream.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> kv.Entry:
        while not self._entries:
            if self._broken:
                # A retry would read another snapshot.
                raise self._broken.to(ReadError, "the scan broke off: start a new one after the last key received")
            if self._has_ended:
                raise StopAsyncIteration
            self._owner.check("scan", ReadError)
            async with Holding(self._reading):
                # Another thread or task may have read meanwhile.
                if not self._entries and not self._has_ended:
                    await self._read_chunk()
        return self._entries.popleft()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _read_chunk(self) -> None:
        chunk = None
        try:
            chunk = await self._stream.messages.read(self._timeout)
        except TimeoutError:
            self._broken = self._stream.silent(self._timeout)
        except Failure as failure:
            self._broken = failure
        if chunk is None:
            self.close()
        else:
            self._entries.extend(chunk.entries)


class Values:
    """Yields the keys of a multi-value tree with their values, in ascending order. Created by `Client.list_values`.

    Each page comes from a snapshot of its own. A key whose values span pages is yielded once for each page. After a
    `ReadError` it can be read again.
    """

    def __init__(self, reader: Reader, request: ListValuesRequest) -> None:
        self._reader, self._request = reader, request
        self._keys: deque[kv.KeyValues] = deque()
        self._owner, self._reading = Owner(), reader.nodes.io.mutex()
        self._has_ended = False

    def close(self) -> None:
        """Ends the iteration. The nodes hold nothing for it."""
        self._has_ended = True
        self._keys.clear()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> kv.KeyValues:
        while not self._keys:
            if self._has_ended:
                raise StopAsyncIteration
            self._owner.check("list of values", ReadError)
            async with Holding(self._reading):
                if not self._keys and not self._has_ended:
                    await self._read_page()
        return self._keys.popleft()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _read_page(self) -> None:
        page = await self._reader.call("Values/List", self._request, ListValuesResponse)
        self._keys.extend(page.keys)
        self._has_ended = not page.HasField("next")
        getattr(self._request, "from").CopyFrom(page.next)
        # Another node may serve the next page. It must not be older.
        self._reader = replace(self._reader, at_least=Position(page.read_point.txn_id, page.read_point.timeline))
