"""A gRPC proxy in front of a real node. It poses as the only member, and lets a test lose or change messages."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

import grpc

from calamus_client.v1.cluster_pb2 import StatusResponse
from calamus_client.v1.kv_pb2 import ErrorDetail, TxnStreamResponse
from calamus_client.v1.watch_pb2 import WatchResponse

# Gets a function that passes the request to the node, and returns the answer for the client.
type Step = Callable[[Callable[[], bytes]], bytes]
type Edit = Callable[[Iterator[WatchResponse]], Iterator[WatchResponse]]
type StreamEdit = Callable[[Iterator[TxnStreamResponse]], Iterator[TxnStreamResponse]]
LIMITS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]


class Refusal(Exception):
    def __init__(self, detail: bytes | None = None) -> None:
        self.detail = detail


def lose_answer(forward: Callable[[], bytes]) -> NoReturn:
    forward()
    raise Refusal


def lose_request(_: Callable[[], bytes]) -> NoReturn:
    raise Refusal


def refuse(detail: ErrorDetail | bytes) -> Step:
    def step(_: Callable[[], bytes]) -> NoReturn:
        raise Refusal(detail if isinstance(detail, bytes) else detail.SerializeToString())

    return step


class Relay(grpc.GenericRpcHandler):
    def __init__(self, node: str) -> None:
        # What happens to the next calls of each kind. Later ones pass unchanged.
        self.txns: list[Step] = []
        self.resolves: list[Step] = []
        self.statuses: list[Step] = []
        self.watches: list[Edit] = []
        self.streams: list[StreamEdit] = []
        self.has_streams = True
        self.calls: list[str] = []
        self._node: Any = grpc.insecure_channel(node, LIMITS)
        self._threads = ThreadPoolExecutor(8)
        self._server = grpc.server(self._threads, [self], options=LIMITS)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(None).wait()
        self._node.close()
        self._threads.shutdown()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        path = handler_call_details.method
        name = path.rpartition("/")[2]
        self.calls.append(name)

        def unary(request: bytes, context: grpc.ServicerContext) -> bytes:
            def forward() -> bytes:
                answer: bytes = self._node.unary_unary(path)(request, timeout=30)
                return answer

            try:
                steps = {"Txn": self.txns, "Resolve": self.resolves, "Status": self.statuses}.get(name)
                answer = steps.pop(0)(forward) if steps else forward()
            except Refusal as refusal:
                if refusal.detail is not None:
                    context.set_trailing_metadata((("calamus-error-bin", refusal.detail),))
                context.abort(grpc.StatusCode.UNAVAILABLE, "the relay lost it")
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata())  # type: ignore[arg-type]
                context.abort(error.code(), error.details() or "")
            if name != "Status":
                return answer
            status = StatusResponse.FromString(answer)
            status.node.leader_address = self.address
            del status.members[:]
            return status.SerializeToString()

        def watch(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
            call = self._node.unary_stream(path, None, WatchResponse.FromString)(request)
            context.add_callback(call.cancel)
            for message in self.watches.pop(0)(call) if self.watches else call:
                yield message.SerializeToString()

        def stream(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            call = self._node.stream_stream(path, None, TxnStreamResponse.FromString)(requests)
            context.add_callback(call.cancel)
            context.send_initial_metadata(())
            for message in self.streams.pop(0)(call) if self.streams else call:
                yield message.SerializeToString()

        if name == "TxnStream":
            return grpc.stream_stream_rpc_method_handler(stream) if self.has_streams else None
        if name == "Watch":
            return grpc.unary_stream_rpc_method_handler(watch)
        return grpc.unary_unary_rpc_method_handler(unary)
