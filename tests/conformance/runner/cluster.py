"""Three real nodes and a replica on loopback, run by `calamus dev`."""

import asyncio
import json
import os
import select
import signal
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc
from calamus.v1.cluster_pb2 import StatusRequest, StatusResponse
from google.protobuf.message import Message

from .patterns import Failed

CHANNEL_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
PATIENCE_S = 60


class Cluster:
    def __init__(self, binary: Path, folder: Path) -> None:
        self.members: list[str] = []
        self.replica = ""
        self._binary = binary
        self._folder = folder
        self._children: list[Process] = []
        # These two are by address. A node that was killed has no process id.
        self._names: dict[str, str] = {}
        self._process_ids: dict[str, int] = {}

    async def start(self) -> None:
        dev = await self._spawn("dev", "--dir", str(self._folder), "--replicas", "1", "--first-port", "0", "--json")
        assert dev.stdout
        async for line in dev.stdout:
            event = json.loads(line)
            if event["event"] == "started":
                break
        else:
            raise Failed("calamus dev ended before its nodes were ready")
        self.replica = event["replicas"][0]["address"]
        for node in event["nodes"]:
            address = node["address"]
            self.members.append(address)
            self._names[address] = node["name"]
            self._process_ids[address] = node["process_id"]

    async def call(self, method: str, request: Message) -> bytes:
        """Calls a running member, without any client."""
        address = next(iter(self._process_ids))
        async with grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) as channel:
            send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/calamus.v1.{method}")
            return await send(request.SerializeToString(), timeout=PATIENCE_S)

    async def leader(self) -> str:
        await self._wait("--leader")
        status = StatusResponse.FromString(await self.call("Cluster/Status", StatusRequest()))
        return status.node.leader_address

    async def kill_leader(self) -> None:
        handle = os.pidfd_open(self._process_ids.pop(await self.leader()))
        try:
            signal.pidfd_send_signal(handle, signal.SIGKILL)
            await asyncio.to_thread(select.select, [handle], [], [], PATIENCE_S)
        finally:
            os.close(handle)

    async def restart_killed(self) -> None:
        for address in self._names.keys() - self._process_ids.keys():
            name = self._names[address]
            node = await self._spawn("serve", "--dir", str(self._folder / name), "--log", "off")
            self._process_ids[address] = node.pid
            await self._wait("--ready", "--leader", "--caught-up", name)

    async def stop(self) -> None:
        for child in self._children:
            with suppress(ProcessLookupError):
                child.send_signal(signal.SIGINT)
            try:
                await asyncio.wait_for(child.communicate(), PATIENCE_S)
            except TimeoutError:
                child.kill()
                await child.wait()

    async def _wait(self, *conditions: str) -> None:
        waiter = await self._spawn("cluster", "wait", *conditions, "--endpoints", ",".join(self.members), stderr=PIPE)
        _, complaint = await waiter.communicate()
        if waiter.returncode != 0:
            raise Failed(f"`calamus cluster wait {' '.join(conditions)}` failed: {complaint.decode()}")

    async def _spawn(self, *arguments: str, stderr: int | None = None) -> Process:
        env = {name: value for name, value in os.environ.items() if not name.startswith("CALAMUS_")}
        env["CALAMUS_RESERVE_MIB"] = "0"
        # The scenarios count calls, so a busy machine must not cause an election.
        env["CALAMUS_ELECTION_TIMEOUT_MS"] = "1500"
        # The child dies with the runner, even if that is killed.
        env["CALAMUS_PARENT"] = str(os.getpid())
        child = await asyncio.create_subprocess_exec(
            self._binary, *arguments, env=env, stdin=DEVNULL, stdout=PIPE, stderr=stderr
        )
        self._children.append(child)
        return child


@asynccontextmanager
async def running_cluster(binary: Path) -> AsyncIterator[Cluster]:
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(binary, Path(folder))
        try:
            await cluster.start()
            yield cluster
        finally:
            await cluster.stop()
