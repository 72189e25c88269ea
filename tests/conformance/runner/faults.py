"""What the relay does to a call."""

import asyncio
from collections.abc import Awaitable, Callable

import grpc
from calamus.v1.kv_pb2 import ErrorDetail, TxnResponse

from .patterns import Json

# Passes the request to the node, and returns its answer.
type Forward = Callable[[], Awaitable[bytes]]


class Refusal(Exception):
    """An error status for the client, with or without an encoded `ErrorDetail`."""

    def __init__(self, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE, detail: bytes | None = None) -> None:
        self.code = code
        self.detail = detail


class Faults:
    def __init__(self) -> None:
        # Both are by the name of the call. A lasting fault begins after the queued ones.
        self.queued: dict[str, list[Json]] = {}
        self.lasting: dict[str, Json] = {}
        self.delayed: list[Forward] = []

    def take(self, rpc: str) -> Json:
        if self.queued.get(rpc):
            return self.queued[rpc].pop(0)
        return self.lasting.get(rpc, "pass")

    async def apply(self, rpc: str, forward: Forward) -> bytes:
        match self.take(rpc):
            case "pass":
                return await forward()
            case "lose_answer":
                await forward()
                raise Refusal
            case "withhold_answer":
                await forward()
                return await asyncio.Future[bytes]()
            case "delay_request":
                self.delayed.append(forward)
                raise Refusal
            case {"response_outcome": outcome}:
                response = TxnResponse.FromString(await forward())
                response.outcome = outcome
                return response.SerializeToString()
            case fault:
                raise refusal(fault)


def refusal(fault: Json) -> Refusal:
    if fault == "lose_request":
        return Refusal()
    if fault == "garble_detail":
        return Refusal(detail=b"\xff\xff\xff")
    fields = dict(fault)
    code = grpc.StatusCode[fields.pop("code", "UNAVAILABLE")]
    if not fields:
        return Refusal(code)
    return Refusal(code, ErrorDetail(message="the relay refused it", **fields).SerializeToString())
