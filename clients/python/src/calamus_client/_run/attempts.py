"""Decides whether an attempt commits, and whether another follows."""

import inspect
import random
import time
from collections.abc import Awaitable, Callable

from .._errors import NotCommitted
from .._io import T
from .._nodes import Nodes
from .._types import to_operation
from ..v1.transactions_pb2 import Extension
from .commits import Commits
from .snapshot import Snapshot
from .transaction import Transaction
from .writes import Writes

FIRST_PAUSE_SECONDS = 0.002
MAX_PAUSE_SECONDS = 0.1


class _RunAgain(Exception):
    def __init__(self, error: NotCommitted) -> None:
        self.error = error


async def run_attempts(
    nodes: Nodes, timeout: float, commits: Commits, function: Callable[[Transaction], Awaitable[T]], within: float
) -> T:
    """`timeout` limits each call, and no attempt begins after `within` seconds."""
    if not within >= 0:
        raise ValueError(f"the timeout {within} is out of range; give 0 or more seconds")
    deadline = time.monotonic() + within
    longest_pause = FIRST_PAUSE_SECONDS
    while True:
        try:
            return await _attempt(Snapshot(nodes, timeout), commits, function)
        except _RunAgain as again:
            pause = random.uniform(0, longest_pause)
            if time.monotonic() + pause >= deadline:
                raise again.error from None
        await nodes.io.sleep(pause)
        longest_pause = min(longest_pause * 2, MAX_PAUSE_SECONDS)


async def _attempt(snapshot: Snapshot, commits: Commits, function: Callable[[Transaction], Awaitable[T]]) -> T:
    writes = Writes()
    try:
        work = function(Transaction(snapshot, writes))
        if not inspect.isawaitable(work):
            raise TypeError("`run` of the asyncio client got a plain function; define it with `async def`")
        result = await work
    except Exception:
        # The function may have wrapped the error of a read in its own.
        if snapshot.failure and snapshot.failure.retryable:
            raise _RunAgain(snapshot.failure.to(NotCommitted)) from None
        raise
    finally:
        snapshot.end()

    if snapshot.failure:
        # The function has swallowed the error, so its result rests on a read that it never got.
        failed = snapshot.failure.to(NotCommitted)
        raise _RunAgain(failed) if snapshot.failure.retryable else failed
    if not writes.operations:
        return result

    checks = [to_operation(Extension(unchanged=check)) for check in snapshot.checks]
    try:
        await commits.commit(checks + writes.operations)
    except NotCommitted as error:
        if error.reason in ("conflict", "no_such_session"):
            raise _RunAgain(error) from None
        raise
    return result
