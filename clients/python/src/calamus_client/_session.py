"""Transactions that run exactly once. proto/README.md has the rules."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Self

from ._errors import GONE, CalamusError, Failure, NotCommitted, OutcomeUnknown
from ._fork import Owner
from ._io import Holding, left
from ._nodes import Nodes
from ._retry import Tries, only_reads, run_alone, to_committed, write_repeatable
from ._types import Committed
from .v1 import kv_pb2 as kv


class Session:
    """Runs each transaction at most once, and retries it through failovers. Created by `Client.session`.

    It runs one transaction at a time, so give each thread or task its own.
    """

    def __init__(self, nodes: Nodes, timeout: float, session_id: int) -> None:
        self._nodes, self._timeout, self._id = nodes, timeout, session_id
        self._lock = nodes.io.mutex()
        self._owner = Owner()
        self._sequence = 0
        # The outcome of the last sequence is open. It stays so if a KeyboardInterrupt or a cancellation ends the call.
        self._unanswered = False
        self._gone = False

    @property
    def id(self) -> int:
        """The cluster never reuses it."""
        return self._id

    async def txn(
        self, *operations: kv.Operation, when: Iterable[kv.Guard] = (), otherwise: Iterable[kv.Operation] = ()
    ) -> Committed:
        """As `Client.txn`, but raises `OutcomeUnknown` only past the timeout, or if the session is gone.

        The session then refuses writes until `resolve` succeeds.
        """
        request = kv.TxnRequest(guards=when, operations=operations, otherwise=otherwise)
        if only_reads(request):
            return await run_alone(self._nodes, self._timeout, request)
        return await self._run(request)

    async def keep_alive(self) -> None:
        """Restarts the idle time, as a write does."""
        await self._run(kv.TxnRequest())

    async def resolve(self) -> Committed | None:
        """Makes an unknown outcome final. Returns None if the transaction did not commit; then it never will.

        Raises `OutcomeUnknown` past the timeout, or if the session is gone.
        """
        self._owner.check("session", OutcomeUnknown)
        async with Holding(self._lock):
            if not self._unanswered:
                raise RuntimeError("no outcome is unknown in this session; call `resolve` only after OutcomeUnknown")
            try:
                committed = await _resolve(self._nodes, self._timeout, self._tag())
            except Failure as failure:
                raise self._unknown(failure) from None
            self._unanswered = False
            return committed

    async def close(self) -> None:
        """Ends the session: none of its transactions runs afterwards. If this raises, the session expires later."""
        self._owner.check("session", NotCommitted)
        self._gone = True
        await close_session(self._nodes, self._timeout, self._id)

    def __copy__(self) -> Self:
        """A copy would repeat the sequences, and the cluster would take its transactions for retries."""
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        # `resolve` needs the session. It expires by itself.
        if self._unanswered:
            return
        # An error here must not be mistaken for the outcome of a transaction.
        with suppress(CalamusError):
            await self.close()

    async def _run(self, request: kv.TxnRequest) -> Committed:
        self._owner.check("session", NotCommitted)
        async with Holding(self._lock):
            if self._gone:
                message = "nothing was sent, because the session has ended; open a new one"
                raise Failure("no_such_session", message).to(NotCommitted)
            if self._unanswered:
                message = "nothing was sent, because the outcome of the last transaction is unknown; call `resolve`"
                raise Failure("unresolved", message).to(NotCommitted)
            self._sequence += 1
            self._unanswered = True
            request.session.CopyFrom(self._tag())
            try:
                committed = await send_once(self._nodes, Tries(self._nodes, self._timeout), request)
            except Failure as failure:
                raise self._unknown(failure) from None
            except NotCommitted:
                self._unanswered = False
                raise
            self._unanswered = False
            return committed

    def _tag(self) -> kv.TxnSession:
        return kv.TxnSession(id=self._id, sequence=self._sequence, lowest_unanswered=self._sequence)

    def _unknown(self, failure: Failure) -> OutcomeUnknown:
        if failure.reason in GONE:
            self._gone = True
            return failure.to(OutcomeUnknown)
        return failure.to(OutcomeUnknown, "the transaction may have committed: call `Session.resolve`")


async def open_session(nodes: Nodes, seconds: float, ttl: float) -> int:
    request = kv.OpenSessionRequest(ttl_ms=max(int(ttl * 1000), 1))
    try:
        opened = await Tries(nodes, seconds).call("Kv/OpenSession", request, kv.OpenSessionResponse)
    except Failure as failure:
        # A session whose id was lost changes no data, and expires.
        raise failure.to(NotCommitted) from None
    return opened.session_id


async def close_session(nodes: Nodes, seconds: float, session_id: int) -> None:
    request = kv.CloseSessionRequest(session_id=session_id)
    await write_repeatable(nodes, seconds, "Kv/CloseSession", request, kv.CloseSessionResponse)


async def send_once(
    nodes: Nodes, tries: Tries, request: kv.TxnRequest, update: Callable[[], None] | None = None
) -> Committed:
    """Sends copies until the outcome is final. Raises `NotCommitted`, or `Failure` if the outcome stays unknown."""
    try:
        response = await tries.call("Kv/Txn", request, kv.TxnResponse, update=update)
    except Failure as failure:
        # A failure to send, as in a closed client, is no answer to the earlier copies.
        gave_up = failure.retryable or not failure.sent
        # After a temporary refusal, a copy that was delivered twice between nodes may still run.
        if failure.reason in GONE or (gave_up and tries.sent):
            raise
        if tries.unknown and (earlier := await _resolve(nodes, left(tries.end), request.session)):
            return earlier
        raise failure.to(NotCommitted) from None
    committed = to_committed(nodes, response)
    if committed.position is None and tries.unknown:
        # This copy changed nothing, but an unanswered one could find other data and change it.
        return await _resolve(nodes, left(tries.end), request.session) or committed
    return committed


async def _resolve(nodes: Nodes, seconds: float, tag: kv.TxnSession) -> Committed | None:
    request = kv.ResolveRequest(transaction=tag)
    response = await Tries(nodes, seconds).call("Kv/Resolve", request, kv.ResolveResponse)
    return to_committed(nodes, response.committed) if response.HasField("committed") else None
