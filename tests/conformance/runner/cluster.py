"""Three real nodes and a replica on loopback, run by the testbed."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
from google.protobuf.message import Message
from testbed import Formed, Refused, Testbed

from .patterns import Failed, Json

CHANNEL_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
PATIENCE_S = 60
# The scenarios count calls, so a busy machine must not cause an election.
SETTINGS = {"CALAMUS_RESERVE_MIB": "0", "CALAMUS_ELECTION_TIMEOUT_MS": "1500"}


class Cluster:
    def __init__(self, testbed: Testbed, formed: Formed) -> None:
        self.members = [node.address for node in formed.members]
        self.replica = formed.replicas[0].address
        self._testbed = testbed
        # The names of the killed members, by address.
        self._killed: dict[str, str] = {}

    async def call(self, method: str, request: Message) -> bytes:
        """Calls a running member, without any client."""
        address = next(member for member in self.members if member not in self._killed)
        async with grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) as channel:
            send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/calamus.v1.{method}")
            return await send(request.SerializeToString(), timeout=PATIENCE_S)

    async def leader(self) -> str:
        leader = await self._command("leader")
        return str(leader["address"])

    async def kill_leader(self) -> None:
        leader = await self._command("leader")
        self._killed[leader["address"]] = leader["name"]
        await self._command("kill", name=leader["name"])

    async def restart_killed(self) -> None:
        names = list(self._killed.values())
        for name in names:
            await self._command("restart", name=name)
        self._killed.clear()
        for name in names:
            await self._command("recover", name=name)

    async def _command(self, command: str, **fields: str) -> Json:
        try:
            return await asyncio.to_thread(self._testbed.call, command, **fields)
        except Refused as refusal:
            raise Failed(f"the testbed's `{command}` failed: {refusal}") from None


@asynccontextmanager
async def running_cluster(binary: Path) -> AsyncIterator[Cluster]:
    with Testbed() as testbed:
        formed = await asyncio.to_thread(testbed.form, binary, replicas=1, environment=SETTINGS)
        yield Cluster(testbed, formed)
