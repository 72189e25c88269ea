"""When to try again, and what to report when giving up."""

import random
import time
from collections.abc import Callable
from typing import TypeVar

from google.protobuf.message import Message

from ._errors import Failure, NotCommitted, OutcomeUnknown
from ._nodes import MAX_MESSAGE_BYTES, M, Nodes, left
from ._types import Committed, Position
from .v1 import kv_pb2 as kv

T = TypeVar("T")

# The time limit of a first attempt that may be repeated. It doubles after each timeout, so that slow work completes.
ATTEMPT_SECONDS = 3.0


class Tries:
    """The attempts of one call."""

    def __init__(self, nodes: Nodes, seconds: float, *, repeat_unknown: bool = True) -> None:
        self._nodes, self._repeat_unknown = nodes, repeat_unknown
        self.end = time.monotonic() + seconds
        # A last attempt with no time for its answer would turn a known outcome into an unknown one.
        self._least = min(0.25, seconds / 4)
        self._limit = ATTEMPT_SECONDS if repeat_unknown else seconds
        self._pause = 0.01
        self.avoid: set[str] = set()
        # Whether any attempt may have reached a node, and whether any may have run or may still run.
        self.sent = self.unknown = False

    def run(self, attempt: Callable[[str, float], T]) -> T:
        """Calls `attempt` with a node and a deadline until it succeeds. Raises the last `Failure`."""
        pick = self._nodes.pick if self._repeat_unknown else self._nodes.pick_alive
        while True:
            try:
                node = pick(self.avoid, self.end)
                return attempt(node, min(self.end, time.monotonic() + self._limit))
            except Failure as failure:
                self.back_off(failure)

    def call(self, method: str, request: Message, response: type[M]) -> M:
        # The margin is for the fields that are set later.
        if (size := request.ByteSize()) > MAX_MESSAGE_BYTES - 64:
            message = f"the request takes {size} bytes, and a transaction may take 16 MiB; split it"
            raise Failure("txn_too_large", message, retryable=False)

        def attempt(node: str, end: float) -> M:
            if isinstance(request, kv.TxnRequest):
                # The node gives up just before the client does, because its error says more.
                request.timeout_ms = max(int(max(left(end) * 0.9, left(end) - 0.1) * 1000), 1)
            return self._nodes.call(node, method, request, response, end)

        return self.run(attempt)

    def back_off(self, failure: Failure) -> None:
        """Waits before the next attempt. Raises `failure` if there must be none."""
        self.sent |= failure.sent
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
        time.sleep(pause)


def only_reads(request: kv.TxnRequest) -> bool:
    return all(one.WhichOneof("kind") in ("get", "scan") for one in (*request.operations, *request.otherwise))


def run_alone(nodes: Nodes, seconds: float, request: kv.TxnRequest) -> Committed:
    """Runs a transaction without a session."""
    reads = only_reads(request)
    tries = Tries(nodes, seconds, repeat_unknown=reads)
    try:
        return to_committed(tries.call("Kv/Txn", request, kv.TxnResponse))
    except Failure as failure:
        if tries.unknown and not reads:
            advice = "the write may have committed: read before you repeat it, or use a session"
            raise failure.to(OutcomeUnknown, advice) from None
        raise failure.to(NotCommitted) from None


def to_committed(response: kv.TxnResponse) -> Committed:
    if response.outcome != kv.OUTCOME_COMMITTED:
        message = "the node's response does not confirm the commit; read the keys, and upgrade this client"
        raise Failure("bad_answer", message).to(OutcomeUnknown)
    position = Position(response.txn_id, response.timeline) if response.txn_id else None
    return Committed(response.guards_held, position, tuple(response.results), response.results_dropped)
