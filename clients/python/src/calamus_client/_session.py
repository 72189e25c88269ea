"""Transactions that run exactly once. proto/README.md has the rules."""

import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Self

from ._errors import GONE, CalamusError, Failure, NotCommitted, OutcomeUnknown
from ._nodes import Nodes, left
from ._retry import Tries, only_reads, run_alone, to_committed
from ._types import Committed
from .v1 import kv_pb2 as kv


class Session:
    """Runs each transaction at most once, and retries it through failovers. Created by `Client.session`.

    It runs one transaction at a time, so give each thread its own.
    """

    def __init__(self, nodes: Nodes, timeout: float, session_id: int) -> None:
        self._nodes, self._timeout, self._id = nodes, timeout, session_id
        self._lock = threading.Lock()
        self._sequence = 0
        # The outcome of the last sequence is open. It stays so if a KeyboardInterrupt ends the call.
        self._unanswered = False
        self._gone = False

    def txn(
        self, *operations: kv.Operation, when: Iterable[kv.Guard] = (), otherwise: Iterable[kv.Operation] = ()
    ) -> Committed:
        """As `Client.txn`, but raises `OutcomeUnknown` only past the timeout, or if the session is gone.

        The session then refuses writes until `resolve` succeeds.
        """
        request = kv.TxnRequest(guards=when, operations=operations, otherwise=otherwise)
        return run_alone(self._nodes, self._timeout, request) if only_reads(request) else self._run(request)

    def keep_alive(self) -> None:
        """Restarts the idle time, as a write does."""
        self._run(kv.TxnRequest())

    def resolve(self) -> Committed | None:
        """Makes an unknown outcome final. Returns None if the transaction did not commit; then it never will.

        Raises `OutcomeUnknown` past the timeout, or if the session is gone.
        """
        with self._lock:
            if not self._unanswered:
                raise RuntimeError("no outcome is unknown in this session; call `resolve` only after OutcomeUnknown")
            committed = self._resolve(self._timeout)
            self._unanswered = False
            return committed

    def close(self) -> None:
        """Ends the session: none of its transactions runs afterwards. If this raises, the session expires later."""
        self._gone = True
        tries = Tries(self._nodes, self._timeout)
        try:
            tries.call("Kv/CloseSession", kv.CloseSessionRequest(session_id=self._id), kv.CloseSessionResponse)
        except Failure as failure:
            raise failure.to(OutcomeUnknown if tries.unknown else NotCommitted) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # `resolve` needs the session. It expires by itself.
        if self._unanswered:
            return
        # An error here must not be mistaken for the outcome of a transaction.
        with suppress(CalamusError):
            self.close()

    def _run(self, request: kv.TxnRequest) -> Committed:
        with self._lock:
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
                committed = self._send(request)
            except NotCommitted:
                self._unanswered = False
                raise
            self._unanswered = False
            return committed

    def _send(self, request: kv.TxnRequest) -> Committed:
        tries = Tries(self._nodes, self._timeout)
        try:
            committed = to_committed(tries.call("Kv/Txn", request, kv.TxnResponse))
        except Failure as failure:
            # After a temporary refusal, a copy that was delivered twice between nodes may still run.
            if failure.reason in GONE or (failure.retryable and tries.sent):
                raise self._unknown(failure) from None
            if tries.unknown and (earlier := self._resolve(left(tries.end))):
                return earlier
            raise failure.to(NotCommitted) from None
        if committed.position is None and tries.unknown:
            # This copy changed nothing, but an unanswered one could find other data and change it.
            return self._resolve(left(tries.end)) or committed
        return committed

    def _resolve(self, seconds: float) -> Committed | None:
        request = kv.ResolveRequest(transaction=self._tag())
        try:
            response = Tries(self._nodes, seconds).call("Kv/Resolve", request, kv.ResolveResponse)
        except Failure as failure:
            raise self._unknown(failure) from None
        return to_committed(response.committed) if response.HasField("committed") else None

    def _tag(self) -> kv.TxnSession:
        return kv.TxnSession(id=self._id, sequence=self._sequence, lowest_unanswered=self._sequence)

    def _unknown(self, failure: Failure) -> OutcomeUnknown:
        if failure.reason in GONE:
            self._gone = True
            return failure.to(OutcomeUnknown)
        return failure.to(OutcomeUnknown, "the transaction may have committed: call `Session.resolve`")
