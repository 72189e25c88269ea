"""One call of the program's function, and whether it has left work behind.

The transaction refuses all use once the function has returned. A commit of the earlier writes would then be half a
transaction. So the commit first waits for all known work that holds the transaction, and any use prevents it.
"""

import time
import warnings
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar

from .._errors import NotCommitted
from .._fork import Owner
from .._io import Runtime, left
from . import holders

# How long the commit waits for work that may be merely ending, such as a cancelled task.
GRACE_SECONDS = 1.0
POLL_SECONDS = 0.002

_running: ContextVar["Body"] = ContextVar("calamus_body")


class Body:
    def __init__(self) -> None:
        self.owner = Owner()
        self.has_ended = False
        self.has_lost_work = False
        self._open_reads: set[object] = set()

    @contextmanager
    def running(self, txn: object) -> Iterator[None]:
        # Usually nothing refers to it after the function, and no search for its holders is needed.
        self.txn = weakref.ref(txn)
        token = _running.set(self)
        try:
            yield
        finally:
            self.has_ended = True
            # The garbage collector closes an abandoned run in another context.
            if _running.get(None) is self:
                _running.reset(token)

    @contextmanager
    def reading(self) -> Iterator[None]:
        read = object()
        self._open_reads.add(read)
        try:
            self.check_open()
            yield
            self.check_open()
        finally:
            self._open_reads.discard(read)

    def check_open(self) -> None:
        self.owner.check("transaction", NotCommitted)
        if self.has_ended:
            self.has_lost_work = True
            raise RuntimeError("the transaction's attempt has ended; use it only inside the function given to `run`")

    async def is_complete(self, io: Runtime) -> bool:
        """Whether the function, which has returned, has left no work for its transaction."""
        end = time.monotonic() + GRACE_SECONDS
        while not self.has_lost_work and self._is_in_use():
            if not left(end):
                return False
            await io.sleep(POLL_SECONDS)
        return not self.has_lost_work

    def _is_in_use(self) -> bool:
        txn = self.txn()
        if txn is None:
            return False
        return bool(self._open_reads) or holders.on_loop(txn, self._has_started) or holders.in_threads(txn)

    def _has_started(self, work: Context) -> bool:
        return work.get(_running) is self


def _notice_forgotten_awaits() -> None:
    """CPython calls a hook to warn that a coroutine "was never awaited". Nothing else shows a forgotten `await`."""
    hook = "_warn_unawaited_coroutine"
    warn = getattr(warnings, hook, None)
    if warn is None:
        return

    def notice_and_warn(coroutine: object) -> None:
        body = _running.get(None)
        if body and (txn := body.txn()) and holders.holds(coroutine, txn, through_objects=True):
            body.has_lost_work = True
        warn(coroutine)

    setattr(warnings, hook, notice_and_warn)


_notice_forgotten_awaits()
