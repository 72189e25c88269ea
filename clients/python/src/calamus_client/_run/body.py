"""One call of the program's function, and whether it has left work behind.

The transaction refuses writes once the function has returned. A commit of the earlier writes would then be half a
transaction. So the commit first waits for all known work that holds the transaction, and any write prevents it.
That work may still read, because a prefetch that is never needed is harmless.

Any other reference to the transaction may belong to such work too. The commit waits for it as `Patience` allows.
"""

import gc
import threading
import time
import warnings
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from typing import NoReturn

from .._errors import NotCommitted
from .._fork import Owner
from .._io import Runtime, left
from .._layers.notices import log, warn_once
from . import holders
from .patience import Patience

# How long the commit waits for work that may be merely ending, such as a cancelled task.
GRACE_SECONDS = 1.0
POLL_SECONDS = 0.002
LATE_READ = (
    "the function of `run` has returned before one of its reads; "
    "if its writes or its result need that read, await or join it"
)
LOST_WORK = (
    "unawaited_work: a transaction was used after its `run` had succeeded without that work; "
    "check the data, and await or join all such work inside the function"
)

_running: ContextVar[Body] = ContextVar("calamus_body")


class Body:
    def __init__(self) -> None:
        self.owner = Owner()
        self._patience: Patience | None = None
        # The time for which the allowance has delayed the attempt.
        self.waited_seconds = 0.0
        self._has_returned = False
        self._older_threads = threading.enumerate()
        # Whether reads are refused too.
        self.has_ended = False
        # Whether `run` has reported success, and so can no longer report a late call.
        self.has_succeeded = False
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
            self._has_returned = True
            # The garbage collector closes an abandoned run in another context.
            if _running.get(None) is self:
                _running.reset(token)

    @contextmanager
    def reading(self) -> Iterator[None]:
        read = object()
        self._open_reads.add(read)
        try:
            self.check_readable()
            yield
            self.check_readable()
            if self._has_returned:
                warn_once(LATE_READ)
        finally:
            self._open_reads.discard(read)

    def check_readable(self) -> None:
        self.owner.check("transaction", NotCommitted)
        if self.has_ended:
            self._refuse()

    def check_writable(self) -> None:
        self.owner.check("transaction", NotCommitted)
        if self._has_returned:
            self._refuse()

    async def is_complete(self, function: object, io: Runtime, timeout: float) -> bool:
        """Whether the function, which has returned, has left no work but reads that end within `timeout` seconds."""
        reads_end = time.monotonic() + timeout
        grace_end = time.monotonic() + GRACE_SECONDS
        while not self.has_lost_work and self._is_held():
            if self._open_reads and left(reads_end):
                grace_end = time.monotonic() + GRACE_SECONDS
            elif not left(grace_end):
                return False
            await io.sleep(POLL_SECONDS)
        if self._may_be_used():
            await self._wait_for_unknown_work(function, io)
        self.has_ended = True
        # A read that is still open belongs to unknown work, whose end cannot be awaited.
        return not self._open_reads and not self.has_lost_work

    def _may_be_used(self) -> bool:
        return not self.has_lost_work and self.txn() is not None and not holders.is_alone()

    async def _wait_for_unknown_work(self, function: object, io: Runtime) -> None:
        self._patience = Patience(function)
        allowed = self._patience.seconds_left()
        if not allowed:
            return
        start = time.monotonic()
        # Only garbage may refer to it, such as a caught exception. Collecting the young objects is cheap.
        gc.collect(1)
        try:
            while self._may_be_used() and left(start + allowed):
                await io.sleep(POLL_SECONDS)
        finally:
            # A cancelled wait counts too, or a program with a short timeout would never commit.
            if not self.has_lost_work:
                self.waited_seconds = time.monotonic() - start
                self._patience.spend(self.waited_seconds)

    def _refuse(self) -> NoReturn:
        # Nothing waits for the caller, so the program may never see the exception.
        if self.has_succeeded and not self.has_lost_work:
            log.error(LOST_WORK, stack_info=True)
        self.has_lost_work = True
        if self._patience:
            self._patience.renew()
        raise RuntimeError("the transaction's attempt has ended; use it only inside the function given to `run`")

    def _is_held(self) -> bool:
        txn = self.txn()
        if txn is None:
            return False
        return holders.on_loop(txn, self._has_started) or holders.in_threads(txn, self._older_threads)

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
