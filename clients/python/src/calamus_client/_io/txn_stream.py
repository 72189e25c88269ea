"""Carries concurrent transactions and gets through one `Kv.TxnStream`.

The stream is only a faster transport for one attempt. If it ends early, each call that was sent has an unknown
outcome, and the others are handed back. No call is sent before the node has accepted the stream.
"""

import asyncio
import itertools
from collections import OrderedDict
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import grpc

from .._errors import Failure, from_detail
from ..v1 import kv_pb2 as kv
from . import Metadata, encode, path
from .waiting import Call

# How long calls wait for the node to accept a stream.
OPEN_SECONDS = 1.0
# How long after its headers the refusal of a stream may be reported.
REFUSAL_SECONDS = 0.05
# How long a stream takes new calls. Its end lets a proxy drain its connections.
LIFETIME_SECONDS = 2.0
# A larger call goes alone, so that it does not delay the others.
MAX_CALL_BYTES = 64 << 10
# The node works on one message while the client fills the next. A message has at most 8 MiB.
MESSAGE_CALLS = 128


class Queued(NamedTuple):
    call: Call[Any]
    method: str
    request: kv.TxnRequest | kv.GetRequest
    response: type[Any]
    end: float


class TxnStream:
    def __init__(self, node: str, channel: grpc.aio.Channel, database: str | None, metadata: Metadata) -> None:
        self._node, self.metadata = node, metadata
        start = channel.stream_stream(path("Kv/TxnStream", database), encode, kv.TxnStreamResponse.FromString)
        self._rpc: grpc.aio.StreamStreamCall[Any, kv.TxnStreamResponse] = start(metadata=metadata)
        self.takes_calls = True
        self.has_failed = False
        self._why_ended = "the stream has ended"
        self._numbers = itertools.count(1)
        self._unsent: OrderedDict[int, Queued] = OrderedDict()
        self._sent: dict[int, Queued] = {}
        self._news = asyncio.Event()

    def add(self, queued: Queued) -> None:
        number = next(self._numbers)
        queued.call.abandon = partial(self._abandon, number)
        self._unsent[number] = queued
        self._news.set()

    async def run(self) -> None:
        """Returns when the stream has ended. Call `close` afterwards, also if this is cancelled."""
        if not await self._is_accepted():
            self.has_failed = True
            return
        retirement = asyncio.get_running_loop().call_later(LIFETIME_SECONDS, self._retire)
        sender = asyncio.create_task(self._send())
        try:
            async for message in self._rpc:
                for answer in message.answers:
                    self._deliver(answer)
        except grpc.RpcError as error:
            # Its detail describes the stream, and says nothing about the calls.
            self._why_ended = error.details() or self._why_ended
        finally:
            self.has_failed = self.takes_calls or bool(self._sent)
            retirement.cancel()
            sender.cancel()

    def close(self) -> list[Queued]:
        """Fails the calls that were sent, and returns the others."""
        self.takes_calls = False
        self._rpc.cancel()
        for queued in self._sent.values():
            queued.call.end(self._unknown("connection_lost", f"did not answer: {self._why_ended}"))
        return list(self._unsent.values())

    async def _is_accepted(self) -> bool:
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                headers = await self._rpc.initial_metadata()
        except TimeoutError:
            return False
        if not headers:
            # grpcio reports a refusal as empty headers, and its status just afterwards.
            await asyncio.sleep(REFUSAL_SECONDS)
        return not self._rpc.done()

    async def _send(self) -> None:
        # `run` sees the same failure.
        with suppress(grpc.RpcError, grpc.aio.InternalError, asyncio.InvalidStateError):
            while (self.takes_calls or self._unsent) and not self._rpc.done():
                if self._unsent:
                    await self._rpc.write(self._next_message())
                else:
                    self._news.clear()
                    await self._news.wait()
            await self._rpc.done_writing()

    def _next_message(self) -> kv.TxnStreamRequest:
        message = kv.TxnStreamRequest()
        for _ in range(min(len(self._unsent), MESSAGE_CALLS)):
            number, queued = self._unsent.popitem(last=False)
            self._sent[number] = queued
            if isinstance(queued.request, kv.TxnRequest):
                message.calls.add(number=number, txn=queued.request)
            else:
                message.calls.add(number=number, get=queued.request)
        return message

    def _deliver(self, answer: kv.StreamAnswer) -> None:
        queued = self._sent.pop(answer.number, None)
        if queued is None:
            return
        expected = "txn" if queued.response is kv.TxnResponse else "get"
        if answer.HasField(expected):
            queued.call.end(getattr(answer, expected))
        elif answer.error.HasField("detail"):
            queued.call.end(from_detail(answer.error.detail, self._node))
        else:
            queued.call.end(self._unknown("bad_answer", "sent an answer without an outcome"))

    def _retire(self) -> None:
        self.takes_calls = False
        self._news.set()

    def _abandon(self, number: int) -> None:
        self._unsent.pop(number, None)
        self._sent.pop(number, None)
        if not self._unsent and not self._sent:
            # The node may be frozen, and would then never end the stream.
            self._retire()
            self._rpc.cancel()

    def _unknown(self, reason: str, what: str) -> Failure:
        return Failure(reason, f"{self._node} {what}", self._node, sent=True, unknown=True)
