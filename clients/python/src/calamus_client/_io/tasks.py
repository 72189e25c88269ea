"""The runtime of the asyncio client, on `grpc.aio`."""

import asyncio
import gc
import os
import time
import weakref
from collections.abc import AsyncIterator, Coroutine
from typing import Any

import grpc
from google.protobuf.message import Message

from .._errors import Failure, cancelled, classify, closed
from .._fork import Owner
from ..v1 import kv_pb2 as kv
from . import MAX_AGE_KEY, OPTIONS, Metadata, encode, left, path
from .txn_stream import MAX_CALL_BYTES, Queued, TxnStream
from .waiting import Call, Event, Inbox, Mutex

# How long a node gets single calls after its `TxnStream` broke or did not open.
REOPEN_SECONDS = 5.0

# `grpc.aio` has one thread for all its channels. If a channel exists during a fork, the child lacks that thread, and
# even a new channel hangs or crashes there.
_channels: weakref.WeakSet[grpc.aio.Channel] = weakref.WeakSet()
_closed_channels: weakref.WeakSet[grpc.aio.Channel] = weakref.WeakSet()
_inherited_channels: list[grpc.aio.Channel] = []


def _free_closed_channels() -> None:
    if _channels and len(_closed_channels) == len(_channels):
        gc.collect()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_free_closed_channels, after_in_child=lambda: _inherited_channels.extend(_channels))


def _check_not_forked() -> None:
    if _inherited_channels:
        message = (
            "gRPC for asyncio does not work here, because this process was forked while such a client was connected; "
            'connect only after the fork, use the blocking client before it, or start processes with "spawn"'
        )
        raise Failure("forked", message, retryable=False)


class Stream[M: Message]:
    """A task reads the responses, because cancelling a read of grpcio cancels the whole call."""

    def __init__(
        self,
        tasks: Tasks,
        node: str,
        call: grpc.aio.UnaryStreamCall[Any, M] | grpc.aio.StreamStreamCall[Any, M],
        requests: asyncio.Queue[Message | None],
    ) -> None:
        messages: Inbox[M | Failure | None] = Inbox()
        credit = asyncio.Semaphore(0)

        async def pump() -> None:
            try:
                async for message in call:
                    messages.put(message)
                    await credit.acquire()
                messages.put(None)
            except grpc.RpcError as error:
                messages.put(classify(error, node))

        def clean_up(_: object) -> None:
            call.cancel()
            requests.put_nowait(None)
            messages.put(cancelled(node))

        self._call, self._requests, self._messages, self._credit = call, requests, messages, credit
        self._owner = Owner()
        self._pump = tasks.spawn(pump())
        self._pump.add_done_callback(clean_up)
        # The task does not refer to the stream, so dropping it ends the call.
        weakref.finalize(self, _cancel_from_any_thread, self._pump, self._owner)

    def send(self, request: Message) -> None:
        self._requests.put_nowait(request)

    async def read(self, seconds: float) -> M | None:
        message = await self._messages.get(seconds)
        self._credit.release()
        if isinstance(message, Failure):
            raise message
        return message

    def close(self) -> None:
        if self._owner.is_here():
            self._call.cancel()
            self._pump.cancel()


def _cancel_from_any_thread(task: asyncio.Task[None], owner: Owner) -> None:
    loop = task.get_loop()
    if owner.is_here() and not task.done() and not loop.is_closed():
        loop.call_soon_threadsafe(task.cancel)


async def _until_none(requests: asyncio.Queue[Message | None]) -> AsyncIterator[Message]:
    while (request := await requests.get()) is not None:
        yield request


class Link:
    def __init__(self, tasks: Tasks, node: str, channel: grpc.aio.Channel, database: str | None) -> None:
        self._tasks, self._node, self._channel = tasks, node, channel
        self._database = database
        _channels.add(channel)
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._shared: TxnStream | None = None
        self._reopen_at = 0.0
        # The running calls that could have shared a stream.
        self._alone: set[Call[Any]] = set()

    def call[M: Message](
        self, method: str, request: Message, response: type[M], end: float, metadata: Metadata
    ) -> Call[M]:
        self._check_loop()
        call: Call[M] = Call()
        if isinstance(request, (kv.TxnRequest, kv.GetRequest)) and request.ByteSize() <= MAX_CALL_BYTES:
            if shared := self._stream_for(metadata):
                shared.add(Queued(call, method, request, response, end))
                return call
            self._alone.add(call)
        self._send_alone(call, method, request, response, end, metadata)
        return call

    def stream[M: Message](
        self, method: str, request: Message, response: type[M], metadata: Metadata, duplex: bool
    ) -> Stream[M]:
        self._check_loop()
        requests: asyncio.Queue[Message | None] = asyncio.Queue()
        if duplex:
            requests.put_nowait(request)
            start_duplex = self._channel.stream_stream(path(method, self._database), encode, response.FromString)
            return Stream(self._tasks, self._node, start_duplex(_until_none(requests), metadata=metadata), requests)
        start = self._channel.unary_stream(path(method, self._database), encode, response.FromString)
        return Stream(self._tasks, self._node, start(request, metadata=metadata), requests)

    async def close(self) -> None:
        self._closed = True
        await self._channel.close(None)
        _closed_channels.add(self._channel)

    def _check_loop(self) -> None:
        if asyncio.get_running_loop() is not self._loop:
            message = "the client belongs to another event loop; create one in each thread and in each `asyncio.run`"
            raise Failure("other_loop", message, retryable=False)

    def _stream_for(self, metadata: Metadata) -> TxnStream | None:
        """Opens a stream once calls overlap. A new token or era needs a new one."""
        if self._shared and self._shared.takes_calls and self._shared.metadata == metadata:
            return self._shared
        # A limit of age has no effect inside a stream.
        if not self._alone or left(self._reopen_at) or MAX_AGE_KEY in dict(metadata):
            return None
        self._shared = shared = TxnStream(self._node, self._channel, self._database, metadata)
        task = self._tasks.spawn(shared.run())
        task.add_done_callback(lambda _: self._after_stream(shared))
        return shared

    def _after_stream(self, shared: TxnStream) -> None:
        if shared.has_failed:
            self._reopen_at = time.monotonic() + REOPEN_SECONDS
        for queued in shared.close():
            self._send_alone(*queued, shared.metadata)

    def _send_alone[M: Message](
        self, call: Call[M], method: str, request: Message, response: type[M], end: float, metadata: Metadata
    ) -> None:
        async def send() -> None:
            if self._closed:
                call.end(closed())
                return
            start = self._channel.unary_unary(path(method, self._database), encode, response.FromString)
            rpc = start(request, timeout=left(end), metadata=metadata)
            try:
                answer = await rpc
                call.headers = dict(tuple(await rpc.initial_metadata()))
                call.end(answer)
            except grpc.RpcError as error:
                call.end(classify(error, self._node))
            self._alone.discard(call)

        def clean_up(_: object) -> None:
            self._alone.discard(call)
            call.end(cancelled(self._node))

        task = self._tasks.spawn(send())
        task.add_done_callback(clean_up)
        call.abandon = task.cancel


class Tasks:
    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def link(self, node: str, tls: grpc.ChannelCredentials | None, database: str | None) -> Link:
        _check_not_forked()
        target = f"dns:///{node}"
        if tls:
            return Link(self, node, grpc.aio.secure_channel(target, tls, OPTIONS), database)
        return Link(self, node, grpc.aio.insecure_channel(target, OPTIONS), database)

    def event(self) -> Event:
        return Event()

    def mutex(self) -> Mutex:
        return Mutex()

    def inbox(self) -> Inbox[Any]:
        return Inbox()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        while self._running:
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running)
