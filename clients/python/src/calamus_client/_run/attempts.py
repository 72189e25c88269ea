"""Decides whether an attempt commits, and whether another follows."""

import inspect
import random
import time
from collections.abc import Awaitable, Callable

from .._errors import Failure, NotCommitted, OutcomeUnknown
from .._nodes import Nodes
from .._types import to_operation
from ..v1.transactions_pb2 import Extension
from . import holders
from .body import Body
from .commits import Commits
from .snapshot import Snapshot
from .transaction import Transaction
from .writes import Writes

FIRST_PAUSE_SECONDS = 0.002
MAX_PAUSE_SECONDS = 0.1
UNAWAITED = Failure(
    "unawaited_work", "the function has returned before some work that uses its transaction", retryable=False
)


class _RunAgain(Exception):
    def __init__(self, error: NotCommitted) -> None:
        self.error = error


async def run_attempts[T](
    nodes: Nodes, timeout: float, commits: Commits, function: Callable[[Transaction], Awaitable[T]], within: float
) -> T:
    """`timeout` limits each call, and no attempt begins after `within` seconds."""
    if not within >= 0:
        raise ValueError(f"the timeout {within} is out of range; give 0 or more seconds")
    deadline = time.monotonic() + within
    longest_pause = FIRST_PAUSE_SECONDS
    while True:
        nodes.follow_fork()
        body = Body()
        try:
            return await _attempt(nodes, timeout, commits, body, function)
        except _RunAgain as again:
            # That wait may have caused the conflict, so it must leave time for another attempt.
            deadline += body.waited_seconds
            pause = random.uniform(0, longest_pause)
            if time.monotonic() + pause >= deadline:
                raise again.error from None
        await nodes.io.sleep(pause)
        longest_pause = min(longest_pause * 2, MAX_PAUSE_SECONDS)


async def _attempt[T](
    nodes: Nodes, timeout: float, commits: Commits, body: Body, function: Callable[[Transaction], Awaitable[T]]
) -> T:
    snapshot, writes = Snapshot(nodes, timeout, body), Writes(body)
    try:
        result = await _call(function, body, Transaction(body, snapshot, writes))
        # The writes cannot depend on a read that is answered later.
        seen = snapshot.checks.copy()
        is_complete = await body.is_complete(function, nodes.io, timeout)
        if snapshot.failure:
            # The function has swallowed the error, so its result rests on a read that it never got.
            raise snapshot.failure.to(NotCommitted)
        if not is_complete:
            raise UNAWAITED.to(NotCommitted, "nothing was committed: await or join all such work inside the function")
    except Exception:
        # The function may have wrapped the error of a read in its own.
        if snapshot.failure and snapshot.failure.retryable and body.owner.is_here():
            raise _RunAgain(snapshot.failure.to(NotCommitted)) from None
        raise
    finally:
        body.has_ended = True
        snapshot.close()

    operations = writes.operations()
    if not operations:
        body.has_succeeded = True
        return result
    checks = [to_operation(Extension(unchanged=check)) for check in seen]
    try:
        await commits.commit(checks + operations)
    except NotCommitted as error:
        if error.reason in ("conflict", "no_such_session"):
            raise _RunAgain(error) from None
        raise
    body.has_succeeded = True
    if body.has_lost_work:
        raise UNAWAITED.to(OutcomeUnknown, "the earlier writes have committed without that work: check the data")
    return result


async def _call[T](function: Callable[[Transaction], Awaitable[T]], body: Body, txn: Transaction) -> T:
    with body.running(txn):
        work = function(txn)
        if not inspect.isawaitable(work):
            raise TypeError("`run` of the asyncio client got a plain function; define it with `async def`")
        result = await work
    # If the function has forked, both processes arrive here.
    body.owner.check("transaction", NotCommitted)
    if holders.in_result(result, txn):
        advice = "nothing was committed: await or iterate the coroutine or generator that it returns"
        raise UNAWAITED.to(NotCommitted, advice)
    return result
