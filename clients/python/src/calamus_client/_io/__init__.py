"""Everything that waits. This is all that differs between the blocking client and the one for asyncio.

The rest of the package is written once, as coroutines that await only a `Runtime`. With `tasks.Tasks`, they run on
an event loop. With `threads.Threads`, each wait blocks the thread instead. A coroutine then never suspends, and
`threads.finish` runs it as a plain function. So shared code must be safe both for threads and for cancellation.
"""

import time
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

import grpc
from google.protobuf.message import Message

from .._errors import Failure

type Metadata = tuple[tuple[str, str], ...]

MAX_MESSAGE_BYTES = 17 << 20
MAX_AGE_KEY = "calamus-max-age-ms"

OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    # Only this package knows what is safe to send again.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.enable_http_proxy", 0),
    # A new client must not inherit the reconnect delay of another.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]


def left(end: float) -> float:
    """The seconds until `end`, a time of the monotonic clock."""
    return max(end - time.monotonic(), 0.0)


def path(method: str, database: str | None) -> str:
    """An older node knows no path with a database. It would ignore a header, and use the wrong database."""
    prefix = f"/databases/{database}" if database else ""
    return f"{prefix}/calamus.v1.{method}"


def encode(message: Message) -> bytes:
    return message.SerializeToString()


class Event(Protocol):
    def set(self) -> None: ...

    async def wait(self, seconds: float) -> bool:
        """Returns whether the event was set in time."""


class Mutex(Protocol):
    async def acquire(self, seconds: float | None = None) -> bool: ...

    def release(self) -> None: ...


class Inbox[T](Protocol):
    def put(self, item: T) -> None: ...

    async def get(self, seconds: float | None) -> T:
        """Raises `TimeoutError`."""


class Call[M: Message](Protocol):
    """A call with one response, which has begun."""

    async def ends_within(self, seconds: float) -> bool: ...

    def on_end(self, callback: Callable[[], object]) -> None: ...

    def outcome(self) -> M | Failure:
        """Only for a call that has ended."""

    def header(self, key: str) -> str:
        """Only for a call that has succeeded. Empty if the response has no such metadata."""

    def cancel(self) -> None: ...


class Stream[M: Message](Protocol):
    """A call with many responses. It reads one ahead, so a slow reader holds the node back. Dropping it closes it."""

    def send(self, request: Message) -> None:
        """Only for a duplex stream."""

    async def read(self, seconds: float) -> M | None:
        """Returns None at the end. Raises `Failure`, or `TimeoutError`, after which it can be read again."""

    def close(self) -> None: ...


class Link(Protocol):
    """The connection to one node."""

    def call[M: Message](
        self, method: str, request: Message, response: type[M], end: float, metadata: Metadata
    ) -> Call[M]: ...

    def stream[M: Message](
        self, method: str, request: Message, response: type[M], metadata: Metadata, duplex: bool
    ) -> Stream[M]: ...

    async def close(self) -> None: ...


class Runtime(Protocol):
    def link(self, node: str, tls: grpc.ChannelCredentials | None, database: str | None) -> Link: ...

    def event(self) -> Event: ...

    def mutex(self) -> Mutex: ...

    def inbox(self) -> Inbox[Any]: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> object:
        """Runs `work` in the background. It must end by itself once the client is closed."""

    async def sleep(self, seconds: float) -> None: ...

    async def close(self) -> None: ...


class Holding:
    """Holds a mutex in `async with`. Raises `Failure` if the mutex is not free before `end`."""

    def __init__(self, mutex: Mutex, end: float | None = None) -> None:
        self._mutex, self._end = mutex, end

    async def __aenter__(self) -> None:
        seconds = None if self._end is None else left(self._end)
        if not await self._mutex.acquire(seconds):
            raise Failure("timeout", "no node answered in time; check `calamus cluster status`")

    async def __aexit__(self, *_: object) -> None:
        self._mutex.release()
