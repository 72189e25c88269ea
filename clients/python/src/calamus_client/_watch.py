"""A watch that moves between nodes. It checks that each message follows its position."""

import math
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from ._errors import Failure, PositionLost, ReadError
from ._fork import Owner
from ._io import left
from ._nodes import Nodes, NodeStream
from ._retry import ATTEMPT_SECONDS, Tries
from ._types import Position
from ._watch_batches import unpack
from .v1 import watch_pb2 as pb

# The client looks for a new leader if the node is out of contact with a quorum for this long.
OUT_OF_CONTACT_SECONDS = 0.3


@dataclass(frozen=True)
class Change:
    tree: str
    kind: str
    """A case of `WatchChange`: "put", "delete", "delete_range", "tree_created", ...; "unknown" for a later one."""
    key: bytes
    """Empty if the change has none."""
    value: bytes
    """Empty if the change has none."""
    raw: pb.WatchChange
    previous: pb.PreviousValue | None = None
    """What a put or a delete replaced, if the watch asks for it and the tree keeps it: see `op.keep_previous`."""


@dataclass(frozen=True)
class WatchedTxn:
    position: Position
    wall_time_micros: int
    changes: Sequence[Change]


class Watch:
    """Yields each committed transaction once, whole and in order. Created by `Client.watch`.

    Raises `PositionLost` if the changes are gone, and `ReadError` if no node serves it within the timeout. After a
    `ReadError` it can be read again. Only `close` may be called from another thread or task.
    """

    def __init__(
        self, nodes: Nodes, timeout: float, request: pb.WatchRequest, after: Position | None, previous: bool = False
    ) -> None:
        self._owner = Owner()
        self._previous = previous
        self._nodes, self._timeout, self._request, self._position = nodes, timeout, request, after
        # Two heartbeats may be late on a slow machine.
        self._silence = request.heartbeat_ms / 500 + ATTEMPT_SECONDS
        self._stream: NodeStream[Any] | None = None
        # When the stream began, and when it last sent a message.
        self._begun, self._heard = math.inf, 0.0
        self._parts: list[pb.WatchTransaction] = []
        # The attempts since the watch last advanced, and the nodes that have purged its position.
        self._tries: Tries | None = None
        self._purged: set[str] = set()
        self._closed = False
        # The events that have arrived, and are not read yet.
        self._events: deque[pb.WatchResponse] = deque()
        self._returned = time.monotonic()

    async def _begin(self) -> Self:
        while self._position is None or self._stream is None:
            await self._step(math.inf)
        self._returned = time.monotonic()
        return self

    @property
    def position(self) -> Position:
        """Everything up to here has been returned. Pass it as `after` to continue later."""
        assert self._position is not None
        return self._position

    @property
    def node(self) -> str | None:
        """The address of the node that serves the watch now."""
        return self._stream.node if self._stream else None

    async def poll(self, timeout: float | None = None) -> WatchedTxn | None:
        """Returns the next transaction, or None after `timeout` seconds or once the watch is closed.

        Moving to another node can take longer than `timeout`.
        """
        self._owner.check("watch", ReadError)
        until = math.inf if timeout is None else time.monotonic() + timeout
        if self._tries:
            # The time that the caller spent elsewhere does not count.
            self._tries.end += time.monotonic() - self._returned
        try:
            while not self._closed:
                if (txn := await self._step(until)) or not left(until):
                    return txn
            return None
        finally:
            self._returned = time.monotonic()

    def close(self) -> None:
        """Ends the watch, and the iteration over it."""
        self._closed = True
        if stream := self._stream:
            stream.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchedTxn:
        if txn := await self.poll():
            return txn
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _step(self, until: float) -> WatchedTxn | None:
        """Connects, or takes one message, or waits after a failure."""
        try:
            if self._stream is None:
                await self._connect()
                return None
            return await self._receive(self._stream, until)
        except Failure as failure:
            if self._stream:
                self._stream.close()
            if time.monotonic() - self._begun > ATTEMPT_SECONDS and failure.reason != "behind":
                # An idle stream that lasted has worked, even if no heartbeat was due yet.
                self._tries = None
            self._stream, self._parts, self._begun = None, [], math.inf
            if not self._closed:
                await self._back_off(failure)
            return None

    async def _back_off(self, failure: Failure) -> None:
        self._tries = self._tries or Tries(self._nodes, self._timeout)
        try:
            await self._tries.back_off(failure)
        except Failure:
            self._tries, self._purged = None, set()
            lost = failure.reason in ("not_held", "other_timeline")
            raise failure.to(PositionLost if lost else ReadError) from None

    async def _connect(self) -> None:
        tries, asked = self._tries or Tries(self._nodes, self._timeout), self._position
        node = await self._nodes.pick_reader(tries.avoid | self._purged, tries.end)
        if asked:
            after = pb.WatchPosition(database_id=asked.database_id, timeline=asked.timeline, txn_id=asked.txn_id)
            self._request.after.CopyFrom(after)
        end = min(tries.end, time.monotonic() + self._silence)
        stream, first = await self._open(node, end)
        self._stream, self._heard = stream, time.monotonic()
        self._events = deque(unpack(first, node))
        message = self._next_event(node)
        begun = message.begin.position
        if not message.HasField("begin") or (asked and asked.txn_id != begun.txn_id):
            raise self._disorder(node, "it did not begin there")
        self._position = Position(begun.txn_id, begun.timeline, begun.database_id)
        self._begun, self._purged = time.monotonic(), set()
        if self._closed:
            stream.close()

    async def _open(self, node: str, end: float) -> tuple[NodeStream[Any], pb.WatchResponse | pb.WatchBatchesResponse]:
        if self._previous:
            request = pb.WatchBatchesRequest(watch=self._request, previous=True)
            return await self._nodes.stream(node, "Watch/WatchBatches", request, pb.WatchBatchesResponse, end)
        return await self._nodes.stream(node, "Watch/Watch", self._request, pb.WatchResponse, end)

    async def _read(self, stream: NodeStream[Any], seconds: float, due: float) -> pb.WatchResponse:
        if not self._events:
            message = await self._nodes.read(stream, seconds, due)
            if message is None:
                raise Failure("connection_lost", f"{stream.node} ended the watch without a reason", stream.node)
            self._events.extend(unpack(message, stream.node))
        self._heard = time.monotonic()
        return self._next_event(stream.node)

    def _next_event(self, node: str) -> pb.WatchResponse:
        event = self._events.popleft()
        if event.HasField("end"):
            raise self._ended(event.end, node)
        return event

    async def _receive(self, stream: NodeStream[Any], until: float) -> WatchedTxn | None:
        due = self._heard + self._request.heartbeat_ms / 1000
        try:
            message = await self._read(stream, left(min(until, self._heard + self._silence)), due)
        except TimeoutError:
            if left(self._heard + self._silence):
                return None
            raise stream.silent(self._silence) from None
        if message.HasField("transaction"):
            return self._join(message.transaction, stream.node)
        if not message.HasField("progress"):
            # Skipping it could lose changes.
            raise Failure("bad_answer", f"{stream.node} sent an unexpected event; upgrade this client", stream.node)
        if self._parts or message.progress.txn_id < self.position.txn_id:
            raise self._disorder(stream.node, f"it reported progress to txn {message.progress.txn_id}")
        self._position = replace(self.position, txn_id=message.progress.txn_id)
        age = message.progress.read_point.age_micros / 1e6
        if age > OUT_OF_CONTACT_SECONDS:
            self._nodes.ask_all_if_due()
        if age > self._silence:
            why = f"{stream.node} has had no contact with a quorum for {age:.0f} s; check `calamus cluster status`"
            raise Failure("behind", why, stream.node)
        self._tries = None
        return None

    def _join(self, part: pb.WatchTransaction, node: str) -> WatchedTxn | None:
        self._parts.append(part)
        if not self.position.txn_id == part.follows < part.txn_id == self._parts[0].txn_id:
            raise self._disorder(node, f"it sent txn {part.txn_id} after txn {part.follows}")
        if part.more:
            return None
        # The last part has the names of all trees.
        raws = (raw for each in self._parts for raw in each.changes)
        changes = tuple(_changes(part.trees, raws))
        self._position, self._parts, self._tries = replace(self.position, txn_id=part.txn_id), [], None
        return WatchedTxn(self.position, part.wall_time_micros, changes)

    def _disorder(self, node: str, what: str) -> Failure:
        message = f"{node} broke the order of the watch at {self._position}: {what}; this is a defect: report it"
        return Failure("out_of_order", message, node, retryable=False)

    def _ended(self, end: pb.WatchEnd, node: str) -> Failure:
        advice = "scan again, and watch from the scan's position"
        if end.HasField("not_held"):
            self._purged.add(node)
            unasked = sorted({member.address for member in end.not_held.members} - self._purged)
            message = f"the changes after {self._position} are no longer held by {', '.join(sorted(self._purged))}"
            message += f"; {', '.join(unasked)} did not answer" if unasked else ""
            return Failure("not_held", f"{message}; {advice}", node, retryable=bool(unasked))
        if end.HasField("other_timeline"):
            other = end.other_timeline
            message = f"the position {self._position} is not on the timeline {other.database_id}/{other.timeline}"
            message += f", which forked at txn {other.forked_at_txn}" if other.HasField("forked_at_txn") else ""
            return Failure("other_timeline", f"{message}; {advice}", node, retryable=False)
        return Failure("bad_answer", f"{node} ended the watch for an unknown reason; upgrade this client", node)


def _changes(trees: Sequence[str], raws: Iterable[pb.WatchChange]) -> Iterator[Change]:
    previous = None
    for raw in raws:
        kind = raw.WhichOneof("kind")
        if kind == "previous":
            previous = raw.previous
            continue
        body = getattr(raw, kind) if kind else None
        key, value = getattr(body, "key", b""), getattr(body, "value", b"")
        yield Change(trees[raw.tree], kind or "unknown", key, value, raw, previous)
        previous = None
