"""When to try again, and what to report when giving up."""

import random
import time
from collections.abc import Awaitable, Callable

from google.protobuf.message import Message

from ._errors import Failure, NotCommitted, OutcomeUnknown, ReadError
from ._io import MAX_MESSAGE_BYTES, Metadata, left
from ._nodes import Nodes
from ._types import EXTENSION_LAYER, Committed, Position
from .v1 import kv_pb2 as kv
from .v1.transactions_pb2 import Extension

# The time limit of a first attempt that may be repeated. It doubles after each timeout, so that slow work completes.
ATTEMPT_SECONDS = 3.0


class Tries:
    """The attempts of one call."""

    def __init__(
        self,
        nodes: Nodes,
        seconds: float,
        *,
        repeat_unknown: bool = True,
        is_read: bool = False,
        attempt_seconds: float = ATTEMPT_SECONDS,
    ) -> None:
        nodes.follow_fork()
        self._pick = nodes.pick if repeat_unknown else nodes.pick_alive
        if is_read:
            self._pick = nodes.pick_reader
        self._nodes, self._repeat_unknown = nodes, repeat_unknown
        self.end = time.monotonic() + seconds
        # A last attempt with no time for its answer would turn a known outcome into an unknown one.
        self._least = min(0.25, seconds / 4)
        self._limit = attempt_seconds if repeat_unknown else seconds
        self._pause = 0.01
        self.avoid: set[str] = set()
        # How many attempts may have reached a node, and whether any may have run or may still run.
        self.sent = 0
        self.unknown = False
        # When the last attempt began.
        self.attempted_at = 0.0

    async def run[T](self, attempt: Callable[[str, float], Awaitable[T]]) -> T:
        """Calls `attempt` with a node and a deadline until it succeeds. Raises the last `Failure`."""
        while True:
            try:
                node = await self._pick(self.avoid, self.end)
                self.attempted_at = time.monotonic()
                answer = await attempt(node, min(self.end, self.attempted_at + self._limit))
                self.sent += 1
                return answer
            except Failure as failure:
                await self.back_off(failure)

    async def call[M: Message](
        self,
        method: str,
        request: Message,
        response: type[M],
        hints: Metadata = (),
        update: Callable[[], None] | None = None,
    ) -> M:
        """`hints` is further metadata. `update` may change the request before each attempt."""
        # The margin is for the fields that are set later.
        if (size := request.ByteSize()) > MAX_MESSAGE_BYTES - 64:
            message = f"the request takes {size} bytes, and a transaction may take 16 MiB; split it"
            raise Failure("txn_too_large", message, retryable=False)

        def attempt(node: str, end: float) -> Awaitable[M]:
            if update:
                update()
            if isinstance(request, kv.TxnRequest):
                # The node gives up just before the client does, because its error says more.
                seconds = left(end)
                request.timeout_ms = max(int(max(seconds * 0.9, seconds - 0.1) * 1000), 1)
            return self._nodes.call(node, method, request, response, end, hints)

        return await self.run(attempt)

    async def back_off(self, failure: Failure) -> None:
        """Waits before the next attempt. Raises `failure` if there must be none."""
        failure = self._nodes.explain(failure)
        self.sent += failure.sent
        self.unknown |= failure.unknown
        if not failure.retryable:
            raise failure
        self._nodes.failed(failure)
        pause = self._pause * random.uniform(0.5, 1)
        if (failure.unknown and not self._repeat_unknown) or left(self.end) <= pause + self._least:
            raise failure
        if failure.node in self.avoid:
            # No other node was left, so all get another turn.
            self.avoid.clear()
        if failure.reason != "bad_token":
            self.avoid.add(failure.node)
        if failure.reason == "timeout":
            self._limit *= 2
        self._pause = min(self._pause * 2, 0.5)
        await self._nodes.io.sleep(pause)


async def read[M: Message](
    nodes: Nodes, seconds: float, method: str, request: Message, response: type[M], hints: Metadata = ()
) -> M:
    """Makes a call that changes nothing. Raises `ReadError`."""
    try:
        return await Tries(nodes, seconds, is_read=True).call(method, request, response, hints)
    except Failure as failure:
        raise failure.to(ReadError) from None


async def write_repeatable[M: Message](
    nodes: Nodes, seconds: float, method: str, request: Message, response: type[M]
) -> M:
    """Makes a call that may run twice. Raises `NotCommitted` or `OutcomeUnknown`."""
    return await _write(Tries(nodes, seconds), method, request, response)


async def write_once[M: Message](nodes: Nodes, seconds: float, method: str, request: Message, response: type[M]) -> M:
    """As `write_repeatable`, but the call is not sent again after an unknown outcome."""
    return await _write(Tries(nodes, seconds, repeat_unknown=False), method, request, response)


async def _write[M: Message](tries: Tries, method: str, request: Message, response: type[M]) -> M:
    try:
        return await tries.call(method, request, response)
    except Failure as failure:
        raise failure.to(OutcomeUnknown if tries.unknown else NotCommitted) from None


def only_reads(request: kv.TxnRequest) -> bool:
    return all(_is_read(one) for one in (*request.operations, *request.otherwise))


def _is_read(operation: kv.Operation) -> bool:
    kind = operation.WhichOneof("kind")
    if kind == "layer" and operation.layer.layer == EXTENSION_LAYER:
        kind = Extension.FromString(operation.layer.request).WhichOneof("kind")
    return kind in ("get", "scan", "get_values", "query_index", "search_text")


async def run_alone(nodes: Nodes, seconds: float, request: kv.TxnRequest) -> Committed:
    """Runs a transaction without a session."""
    reads = only_reads(request)
    tries = Tries(nodes, seconds, repeat_unknown=reads)
    try:
        return to_committed(nodes, await tries.call("Kv/Txn", request, kv.TxnResponse))
    except Failure as failure:
        if tries.unknown and not reads:
            advice = "the write may have committed: read before you repeat it, or use a session"
            raise failure.to(OutcomeUnknown, advice) from None
        raise failure.to(NotCommitted) from None


def to_committed(nodes: Nodes, response: kv.TxnResponse) -> Committed:
    if response.outcome != kv.OUTCOME_COMMITTED:
        message = "the node's response does not confirm the commit; read the keys, and upgrade this client"
        raise Failure("bad_answer", message).to(OutcomeUnknown)
    nodes.note_own_txn(response.txn_id)
    position = Position(response.txn_id, response.timeline) if response.txn_id else None
    return Committed(response.guards_held, position, tuple(response.results), response.results_dropped)
