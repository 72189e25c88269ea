"""The runtime of the blocking client. Its coroutines block the thread, and never suspend."""

import queue
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, cast

import grpc
from google.protobuf.message import Message

from .._errors import Failure, cancelled, classify, closed
from .._fork import Owner
from . import OPTIONS, Metadata, encode, left, path


def finish[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that awaits only this runtime."""
    try:
        work.send(None)
    except StopIteration as returned:
        return cast(T, returned.value)
    raise AssertionError("a coroutine of the blocking client has suspended")


class Event:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, seconds: float) -> bool:
        return self._event.wait(seconds)


class Mutex:
    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def acquire(self, seconds: float | None = None) -> bool:
        return self._lock.acquire(timeout=-1 if seconds is None else seconds)

    def release(self) -> None:
        self._lock.release()


class Inbox[T]:
    def __init__(self) -> None:
        self._items: queue.SimpleQueue[T] = queue.SimpleQueue()

    def put(self, item: T) -> None:
        self._items.put(item)

    async def get(self, seconds: float | None) -> T:
        try:
            return self._items.get(timeout=seconds)
        except queue.Empty:
            raise TimeoutError from None


class Call[M: Message]:
    def __init__(self, node: str, future: grpc._CallFuture[M]) -> None:
        self._node, self._future = node, future

    async def ends_within(self, seconds: float) -> bool:
        try:
            self._future.exception(timeout=seconds)
        except grpc.FutureTimeoutError:
            return False
        except grpc.FutureCancelledError:
            pass
        return True

    def on_end(self, callback: Callable[[], object]) -> None:
        def notify(_: object) -> None:
            callback()

        self._future.add_done_callback(notify)

    def outcome(self) -> M | Failure:
        try:
            return self._future.result()
        except grpc.RpcError as error:
            return classify(error, self._node)
        except grpc.FutureCancelledError:
            return cancelled(self._node)

    def header(self, key: str) -> str:
        headers = dict(self._future.initial_metadata() or ())
        return str(headers.get(key, ""))

    def cancel(self) -> None:
        self._future.cancel()


class Stream[M: Message]:
    """A thread reads the responses, because grpcio cannot read one with a time limit."""

    def __init__(self, node: str, call: grpc._CallIterator[M], requests: queue.SimpleQueue[Message | None]) -> None:
        messages: Inbox[M | Failure | None] = Inbox()
        credit = threading.Semaphore(0)
        owner = Owner()

        def pump() -> None:
            try:
                for message in call:
                    messages.put(message)
                    credit.acquire()
                messages.put(None)
            except grpc.RpcError as error:
                messages.put(classify(error, node))

        def stop() -> None:
            if not owner.is_here():
                return
            call.cancel()
            requests.put(None)
            credit.release()

        self._requests, self._messages, self._credit = requests, messages, credit
        # `pump` and `stop` do not refer to the stream, so dropping it ends the call.
        self._stop = weakref.finalize(self, stop)
        threading.Thread(target=pump, name="calamus-stream", daemon=True).start()

    def send(self, request: Message) -> None:
        self._requests.put(request)

    async def read(self, seconds: float) -> M | None:
        message = await self._messages.get(seconds)
        self._credit.release()
        if isinstance(message, Failure):
            raise message
        return message

    def close(self) -> None:
        self._stop()


class Link:
    def __init__(self, node: str, channel: grpc.Channel, database: str | None) -> None:
        self._node, self._channel = node, channel
        self._database = database
        self._closed = False

    def call[M: Message](
        self, method: str, request: Message, response: type[M], end: float, metadata: Metadata
    ) -> Call[M]:
        with self._starting():
            start = self._channel.unary_unary(path(method, self._database), encode, response.FromString)
            return Call(self._node, start.future(request, left(end), metadata))

    def stream[M: Message](
        self, method: str, request: Message, response: type[M], metadata: Metadata, duplex: bool
    ) -> Stream[M]:
        requests: queue.SimpleQueue[Message | None] = queue.SimpleQueue()
        with self._starting():
            if duplex:
                requests.put(request)
                start_duplex = self._channel.stream_stream(path(method, self._database), encode, response.FromString)
                call = start_duplex(iter(requests.get, None), metadata=metadata)
            else:
                start = self._channel.unary_stream(path(method, self._database), encode, response.FromString)
                call = start(request, metadata=metadata)
        return Stream(self._node, call, requests)

    async def close(self) -> None:
        self._closed = True
        self._channel.close()

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Another thread may close the channel just before a call starts."""
        try:
            yield
        except ValueError:
            if self._closed:
                raise closed() from None
            raise


class Threads:
    def link(self, node: str, tls: grpc.ChannelCredentials | None, database: str | None) -> Link:
        target = f"dns:///{node}"
        if tls:
            return Link(node, grpc.secure_channel(target, tls, OPTIONS), database)
        return Link(node, grpc.insecure_channel(target, OPTIONS), database)

    def event(self) -> Event:
        return Event()

    def mutex(self) -> Mutex:
        return Mutex()

    def inbox(self) -> Inbox[Any]:
        return Inbox()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=finish, args=(work,), name="calamus-background", daemon=True).start()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def close(self) -> None:
        """The threads end by themselves."""
