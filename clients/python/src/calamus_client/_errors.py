"""The exceptions, and the classification of a failed attempt."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import cast

import grpc
from google.protobuf.message import DecodeError

from .v1.kv_pb2 import ErrorDetail


class CalamusError(Exception):
    """`reason` is a stable word for programs, such as "no_leader". `node` is the address that failed, if any."""

    def __init__(self, message: str, reason: str = "", node: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        self.node = node
        # Whether the call only ran out of time for its retries.
        self._is_temporary = False


class NotCommitted(CalamusError):
    """The write changed nothing and never will. It is safe to send it again."""


class LockTimeout(NotCommitted):
    """Another client held the lock for the whole timeout. This one has left the queue."""


class OutcomeUnknown(CalamusError):
    """The write may have committed, or may still commit."""


class ReadError(CalamusError):
    """A read or a watch failed. It changed nothing."""


class PositionLost(ReadError):
    """A watch cannot continue from its position. The reason is "not_held" or "other_timeline"."""


class ConnectError(CalamusError):
    """No node answered, the credentials were refused, or the database does not exist."""


# The session or its stored response is gone, so no retry can tell the outcome.
GONE = ("no_such_session", "sequence_answered")


@dataclass
class Failure(Exception):
    """One failed attempt. Callers of the package never see it."""

    reason: str
    message: str
    node: str = ""
    retryable: bool = True
    sent: bool = False
    # The request may have run, or may still run.
    unknown: bool = False

    def to[E: CalamusError](self, kind: type[E], advice: str = "") -> E:
        source = f"{self.reason}, from {self.node}" if self.node else self.reason
        error = kind(f"{self.message}{advice and '; '}{advice} [{source}]", self.reason, self.node)
        error._is_temporary = self.retryable
        return error

    def for_database(self, database: str | None) -> Failure:
        """An older node does not know the paths of a named database, but another node may."""
        if not database or self.reason != "unimplemented":
            return self
        message = f"{self.node} serves only the default database, or lacks this call; upgrade it, or use another node"
        return Failure(self.reason, message, self.node)


def reused_name(database: str) -> Failure:
    message = (
        f"the name {database!r} belongs to another database now: this client's database was dropped, or another "
        "cluster has taken over its addresses; create a new client if you mean the new database"
    )
    return Failure("other_cluster", message, retryable=False)


def closed() -> Failure:
    return Failure("closed", "the client is closed; create a new one", retryable=False)


def cancelled(node: str) -> Failure:
    return Failure("connection_lost", f"the call to {node} was cancelled", node, sent=True, unknown=True)


def from_detail(detail: ErrorDetail, node: str) -> Failure:
    # An outcome class of a later version counts as unknown.
    unknown = detail.outcome != ErrorDetail.NOT_COMMITTED
    mendable = detail.reason in ("other_cluster", "bad_token")
    retryable = detail.retryable or mendable or (unknown and detail.reason not in GONE)
    return Failure(detail.reason, detail.message, node, retryable, sent=True, unknown=unknown)


def classify(error: grpc.RpcError, node: str) -> Failure:
    if (detail := _detail(error)) is not None:
        return from_detail(detail, node)
    code, text = error.code(), error.details() or ""
    if code == grpc.StatusCode.UNIMPLEMENTED:
        message = f"{node} does not know this call; check that it is a Calamus node of this version"
        return Failure("unimplemented", message, node, retryable=False)
    # Only this text shows that grpcio had no connection to send on. If it changes, the outcome is merely unknown.
    if code == grpc.StatusCode.UNAVAILABLE and text.startswith("failed to connect to all addresses"):
        return Failure("unreachable", f"{node} cannot be reached: {text.partition('last error: ')[2] or text}", node)
    reason = "timeout" if code == grpc.StatusCode.DEADLINE_EXCEEDED else "connection_lost"
    return Failure(reason, f"{node} did not answer: {text}", node, sent=True, unknown=True)


def _detail(error: grpc.RpcError) -> ErrorDetail | None:
    for key, value in cast(Iterable[tuple[str, str | bytes]], error.trailing_metadata() or ()):
        # An empty detail would read as "not committed".
        if key == "calamus-error-bin" and isinstance(value, bytes) and value:
            try:
                return ErrorDetail.FromString(value)
            except DecodeError:
                return None
    return None
