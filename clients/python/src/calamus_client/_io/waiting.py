"""Waits with a time limit on an event loop."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from google.protobuf.message import Message

from .._errors import Failure


class Event:
    """Every call waits for one, so it avoids the cost of `asyncio.timeout`."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[asyncio.Future[None]] = []

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters:
            _wake(waiter)

    async def wait(self, seconds: float) -> bool:
        if self._is_set:
            return True
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        timer = loop.call_later(seconds, _wake, waiter)
        self._waiters.append(waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiters.remove(waiter)
        return self._is_set


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Mutex:
    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def acquire(self, seconds: float | None = None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._lock.acquire()
        return False

    def release(self) -> None:
        self._lock.release()


class Inbox[T]:
    def __init__(self) -> None:
        self._items: asyncio.Queue[T] = asyncio.Queue()

    def put(self, item: T) -> None:
        self._items.put_nowait(item)

    async def get(self, seconds: float | None) -> T:
        async with asyncio.timeout(seconds):
            return await self._items.get()


class Call[M: Message]:
    """A call that its carrier ends: a task of its own, or a shared stream."""

    def __init__(self) -> None:
        self.headers: dict[str, str | bytes] = {}
        # Tells the carrier that the caller no longer waits.
        self.abandon: Callable[[], object] | None = None
        self._outcome: M | Failure | None = None
        self._ended = Event()
        self._callbacks: list[Callable[[], object]] = []

    def end(self, outcome: M | Failure) -> None:
        """Only the first outcome counts."""
        if self._outcome is not None:
            return
        self._outcome, self.abandon = outcome, None
        self._ended.set()
        while self._callbacks:
            callback = self._callbacks.pop(0)
            callback()

    async def ends_within(self, seconds: float) -> bool:
        return await self._ended.wait(seconds)

    def on_end(self, callback: Callable[[], object]) -> None:
        if self._outcome is None:
            self._callbacks.append(callback)
        else:
            callback()

    def outcome(self) -> M | Failure:
        assert self._outcome is not None
        return self._outcome

    def header(self, key: str) -> str:
        return str(self.headers.get(key, ""))

    def cancel(self) -> None:
        if self.abandon:
            self.abandon()
