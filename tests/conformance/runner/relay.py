"""A gRPC proxy with a port for each node. It replaces the nodes' addresses, so that a client cannot bypass it."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

import grpc
from calamus.v1 import kv_pb2 as kv
from calamus.v1.cluster_pb2 import StatusResponse
from google.protobuf.message import DecodeError

from .cluster import CHANNEL_OPTIONS, Cluster
from .faults import Faults, Refusal, refusal
from .patterns import Json

DETAIL_KEY = "calamus-error-bin"
LAYER_SERVICES = tuple(f"/calamus.v1.{name}/" for name in ("Indexes", "TextIndexes", "Counters", "TimeSeries"))
type Context = grpc.aio.ServicerContext[bytes, bytes]


@dataclass(frozen=True)
class Call:
    node: str
    path: str
    metadata: tuple[tuple[str, Any], ...]

    @property
    def rpc(self) -> str:
        """The name in scenarios, which is the same for both forms of a watch."""
        return self.path.rpartition("/")[2].removesuffix("Batches")


class Relay:
    def __init__(self, cluster: Cluster, imitate_older: bool, streams: bool) -> None:
        self.faults = Faults()
        # What the client has sent, whether or not it reached a node.
        self.sent: list[dict[str, Json]] = []
        # The calls that are in progress.
        self.open: dict[asyncio.Future[None], Call] = {}
        # The relay's address for each node's.
        self.addresses: dict[str, str] = {}
        self._cluster = cluster
        self._imitate_older = imitate_older
        self._streams = streams
        self._channels: dict[str, Any] = {}
        self._servers: dict[str, grpc.aio.Server] = {}
        self._reservations: list[socket.socket] = []

    async def __aenter__(self) -> Self:
        for node in [*self._cluster.members, self._cluster.replica]:
            self.addresses[node] = self._reserve_address()
            self._channels[node] = grpc.aio.insecure_channel(node, CHANNEL_OPTIONS)
            server = grpc.aio.server(handlers=[Port(node, self._serve)], options=CHANNEL_OPTIONS)
            server.add_insecure_port(self.addresses[node])
            await server.start()
            self._servers[node] = server
        return self

    async def __aexit__(self, *_: object) -> None:
        for node, channel in self._channels.items():
            await self.unplug(node)
            await channel.close()
        for reservation in self._reservations:
            reservation.close()

    async def unplug(self, node: str) -> None:
        """Ends the connections to this node's port, and refuses new ones."""
        await self._servers[node].stop(None)

    def _reserve_address(self) -> str:
        # This socket never listens. It keeps other programs from taking an unplugged port.
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reservation.bind(("127.0.0.1", 0))
        self._reservations.append(reservation)
        return f"127.0.0.1:{reservation.getsockname()[1]}"

    async def _serve(self, call: Call, _: object, client: Context) -> None:
        streaming = {"TxnStream": self._txn_stream, "Read": self._snapshot, "Scan": self._feed, "Watch": self._feed}
        handle = streaming.get(call.rpc, self._unary)
        # A task of its own lets a scenario break the call.
        work = asyncio.ensure_future(handle(call, client))
        self.open[work] = call
        try:
            await asyncio.wait([work])
        finally:
            work.cancel()
            del self.open[work]

        error = Refusal() if work.cancelled() else work.exception()
        if isinstance(error, grpc.aio.AioRpcError):
            error = self._translate(error)
        if isinstance(error, Refusal):
            trailers = () if error.detail is None else ((DETAIL_KEY, error.detail),)
            await client.abort(error.code, "the relay ended the call", trailers)
        # An internal error means that the client has left during a write.
        if error and not isinstance(error, grpc.aio.InternalError):
            raise error

    async def _unary(self, call: Call, client: Context) -> None:
        request = await read(client)
        if request is None:
            return
        answer = await self._ask(call, request)
        if call.rpc == "Status":
            status = StatusResponse.FromString(answer)
            for node in [status.node, *status.members]:
                node.address = self.addresses.get(node.address, "")
                node.leader_address = self.addresses.get(node.leader_address, "")
            answer = status.SerializeToString()
        await write(client, answer)

    async def _ask(self, call: Call, request: bytes) -> bytes:
        self._record(call, request)
        if self._imitate_older and call.path.startswith(LAYER_SERVICES):
            raise Refusal(grpc.StatusCode.UNIMPLEMENTED)
        if self._imitate_older and call.rpc == "Txn":
            request = with_unknown_layers(request)

        async def forward() -> bytes:
            try:
                answer: bytes = await self._channels[call.node].unary_unary(call.path)(request, metadata=call.metadata)
            except grpc.aio.AioRpcError as error:
                raise self._translate(error) from None
            return answer

        return await self.faults.apply(call.rpc, forward)

    async def _txn_stream(self, call: Call, client: Context) -> None:
        """Treats each call of the stream as a single call, so that a scenario holds for both forms."""
        if not self._streams:
            raise Refusal(grpc.StatusCode.UNIMPLEMENTED)
        await client.send_initial_metadata(())
        writing = asyncio.Lock()

        async def serve(streamed: kv.StreamCall) -> None:
            answer = await self._ask_streamed(call, streamed)
            async with writing:
                await write(client, kv.TxnStreamResponse(answers=[answer]).SerializeToString())

        try:
            async with asyncio.TaskGroup() as tasks:
                while (message := await read(client)) is not None:
                    for streamed in kv.TxnStreamRequest.FromString(message).calls:
                        tasks.create_task(serve(streamed))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _ask_streamed(self, call: Call, streamed: kv.StreamCall) -> kv.StreamAnswer:
        try:
            if streamed.HasField("txn"):
                answer = await self._ask(replace(call, path="/calamus.v1.Kv/Txn"), streamed.txn.SerializeToString())
                return kv.StreamAnswer(number=streamed.number, txn=kv.TxnResponse.FromString(answer))
            # The metadata of a read has no effect inside a stream.
            answer = await self._ask(Call(call.node, "/calamus.v1.Kv/Get", ()), streamed.get.SerializeToString())
            return kv.StreamAnswer(number=streamed.number, get=kv.GetResponse.FromString(answer))
        except Refusal as refused:
            return kv.StreamAnswer(number=streamed.number, error=to_stream_error(refused))

    async def _snapshot(self, call: Call, client: Context) -> None:
        """Treats each request of the stream as a call named `Read`."""
        if self._imitate_older:
            raise Refusal(grpc.StatusCode.UNIMPLEMENTED)
        requests = asyncio.Queue[bytes | None]()

        async def queued_requests() -> AsyncIterator[bytes]:
            while (queued := await requests.get()) is not None:
                yield queued

        node = self._channels[call.node].stream_stream(call.path)(queued_requests(), metadata=call.metadata)

        async def forward(request: bytes) -> bytes:
            requests.put_nowait(request)
            answer: bytes = await node.read()
            return answer

        try:
            while (request := await read(client)) is not None:
                self._record(call, request)
                await write(client, await self.faults.apply(call.rpc, partial(forward, request)))
        finally:
            requests.put_nowait(None)
            node.cancel()

    async def _feed(self, call: Call, client: Context) -> None:
        """Passes on the messages of a scan or a watch."""
        request = await read(client)
        if request is None:
            return
        self._record(call, request)
        match self.faults.take(call.rpc):
            case "pass":
                limit = None
            case {"cut_after": messages}:
                limit = messages
            case fault:
                raise refusal(fault)

        node = self._channels[call.node].unary_stream(call.path)(request, metadata=call.metadata)
        try:
            passed = 0
            async for message in node:
                await write(client, message)
                passed += 1
                if passed == limit:
                    raise Refusal
        finally:
            node.cancel()

    def _record(self, call: Call, request: bytes) -> None:
        record = {"rpc": call.rpc, "node": call.node, **dict(call.metadata)}
        if call.rpc == "Txn":
            txn = kv.TxnRequest.FromString(request)
            record["timeout_ms"] = txn.timeout_ms
            record["session"] = txn.session.id
            record["sequence"] = txn.session.sequence
            record["lowest_unanswered"] = txn.session.lowest_unanswered
        if call.rpc == "CloseSession":
            record["session"] = kv.CloseSessionRequest.FromString(request).session_id
        self.sent.append(record)

    def _translate(self, error: grpc.aio.AioRpcError) -> Refusal:
        encoded = error.trailing_metadata().get(DETAIL_KEY)
        if not isinstance(encoded, bytes):
            return Refusal(error.code())
        detail = kv.ErrorDetail.FromString(encoded)
        detail.leader = self.addresses.get(detail.leader, "")
        return Refusal(error.code(), detail.SerializeToString())


class Port(grpc.GenericRpcHandler):
    """Accepts every call for one node. On the wire, each kind of call is a stream in both directions."""

    def __init__(self, node: str, serve: Callable[[Call, object, Context], Awaitable[None]]) -> None:
        self._node = node
        self._serve = serve

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        metadata = tuple((key, value) for key, value in details.invocation_metadata if key.startswith("calamus-"))
        call = Call(self._node, details.method, metadata)
        return grpc.stream_stream_rpc_method_handler(partial(self._serve, call))


async def read(client: Context) -> bytes | None:
    message = await client.read()
    return message if isinstance(message, bytes) else None


async def write(client: Context, message: bytes) -> None:
    """Finishes even if it is cancelled, because grpc.aio can lose the status that follows an interrupted write."""
    writing = asyncio.ensure_future(client.write(message))
    try:
        await asyncio.shield(writing)
    except asyncio.CancelledError:
        await asyncio.gather(writing, return_exceptions=True)
        raise


def to_stream_error(refused: Refusal) -> kv.StreamError:
    """Raises a refusal that has no readable detail, because it can only end the whole stream."""
    if refused.detail is None:
        raise refused
    try:
        return kv.StreamError(code=refused.code.value[0], detail=kv.ErrorDetail.FromString(refused.detail))
    except DecodeError:
        raise refused from None


def with_unknown_layers(request: bytes) -> bytes:
    """Makes the node refuse extensions, as one that does not know them would."""
    txn = kv.TxnRequest.FromString(request)
    for operation in [*txn.operations, *txn.otherwise]:
        if operation.HasField("layer"):
            operation.layer.layer = "unknown"
    return txn.SerializeToString()
