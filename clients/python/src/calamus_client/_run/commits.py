"""The session that all runs and counters of a client share."""

import threading
import time
from contextlib import suppress

from .._errors import CalamusError, Failure, NotCommitted, OutcomeUnknown
from .._fork import Owner
from .._io import Event, Holding, left
from .._nodes import Nodes
from .._retry import Tries
from .._session import close_session, open_session, send_once
from .._types import Committed
from ..v1 import kv_pb2 as kv

TTL_SECONDS = 60.0
# A session that was unused for this long is replaced, so that it does not expire during a commit.
IDLE_SECONDS = 30.0
# How long a closing client tries to close the session, which otherwise expires.
CLOSE_SECONDS = 2.0
# The cluster accepts this many sequences, from the lowest unanswered one.
WINDOW = 256


class _Sequences:
    def __init__(self, session_id: int) -> None:
        self.session_id = session_id
        self.usable_until = time.monotonic() + IDLE_SECONDS
        self._next = 1
        # The unanswered sequences in ascending order, each with the event of its answer.
        self._open: dict[int, Event] = {}
        self._lock = threading.Lock()

    def blocker(self) -> Event | None:
        """The answer that must arrive before the next sequence fits into the window."""
        return self._open.get(self._next - WINDOW)

    def take(self, answered: Event) -> int:
        with self._lock:
            sequence = self._next
            self._next += 1
            self._open[sequence] = answered
            return sequence

    def lowest_unanswered(self) -> int:
        with self._lock:
            return next(iter(self._open))

    def answer(self, sequence: int) -> None:
        with self._lock:
            self._open.pop(sequence).set()


class Commits:
    def __init__(self, nodes: Nodes, timeout: float) -> None:
        self._nodes, self._timeout = nodes, timeout
        self._owner = Owner()
        self._reset()

    def _reset(self) -> None:
        self._current: _Sequences | None = None
        self._admitting = self._nodes.io.mutex()

    async def commit(self, operations: list[kv.Operation]) -> Committed:
        """Raises `OutcomeUnknown` or `NotCommitted`. After "no_such_session", the next commit takes a new session."""
        request = kv.TxnRequest(operations=operations)
        try:
            sequences, sequence = await self._admit()
        except Failure as failure:
            raise failure.to(NotCommitted) from None

        def tag() -> None:
            request.session.id = sequences.session_id
            request.session.sequence = sequence
            # A full session has room again only once this rises, so each copy has the newest.
            request.session.lowest_unanswered = sequences.lowest_unanswered()

        tries = Tries(self._nodes, self._timeout)
        try:
            committed = await send_once(self._nodes, tries, request, tag)
            sequences.usable_until = tries.attempted_at + IDLE_SECONDS
            return committed
        except Failure as failure:
            if failure.reason == "no_such_session":
                sequences.usable_until = 0.0
                if tries.sent == 1:
                    # The only copy found no session, so nothing ran.
                    raise failure.to(NotCommitted) from None
            raise failure.to(OutcomeUnknown, "the transaction may have committed: read before you repeat it") from None
        finally:
            sequences.answer(sequence)

    async def close(self) -> None:
        self._owner.adopt(self._reset)
        current, self._current = self._current, None
        if current:
            with suppress(CalamusError):
                await close_session(self._nodes, min(self._timeout, CLOSE_SECONDS), current.session_id)

    async def _admit(self) -> tuple[_Sequences, int]:
        self._owner.adopt(self._reset)
        end = time.monotonic() + self._timeout
        async with Holding(self._admitting, end):
            current = self._current
            if current is None or not left(current.usable_until):
                session_id = await open_session(self._nodes, left(end), TTL_SECONDS)
                current = self._current = _Sequences(session_id)
            blocker = current.blocker()
            if blocker and not await blocker.wait(left(end)):
                message = "nothing was sent, because an earlier commit is unanswered; check `calamus cluster status`"
                raise Failure("timeout", message)
            return current, current.take(self._nodes.io.event())
