"""The runner's side of the driver protocol."""

import asyncio
import json
from asyncio.subprocess import PIPE, Process
from contextlib import suppress
from typing import Self

from .patterns import Failed, Json, brief, check

MAX_LINE_BYTES = 32 << 20
# Longer than any deadline of a client, so that the client's own error is shown.
PATIENCE_S = 45


class Driver:
    def __init__(self, process: Process) -> None:
        assert process.stdin and process.stdout
        self._process = process
        self._input = process.stdin
        self._output = process.stdout

    def send(self, call: Json) -> None:
        self._input.write(json.dumps(call).encode() + b"\n")

    async def poll(self, seconds: float) -> Json:
        """Returns the next line, or None if none comes in time."""
        try:
            async with asyncio.timeout(seconds):
                line = await self._output.readline()
        except TimeoutError:
            return None
        if not line:
            raise Failed(f"the driver exited with status {await self._process.wait()}")
        try:
            return json.loads(line)
        except ValueError:
            raise Failed(f"the driver's line is not JSON: {brief(repr(line))}") from None

    async def receive(self) -> Json:
        reply = await self.poll(PATIENCE_S)
        if reply is None:
            raise Failed(f"the driver did not reply within {PATIENCE_S} s")
        return reply

    async def call(self, call: str, **fields: Json) -> Json:
        """Returns the result of a call that must succeed."""
        self.send({"call": call, **fields})
        reply = await self.receive()
        check({"ok": {"$any": True}}, reply, call)
        return reply["ok"]

    async def kill(self) -> None:
        with suppress(ProcessLookupError):
            self._process.kill()
        await self._process.communicate()


class Drivers:
    """The processes of one client, by name. They start on first use, and serve many scenarios."""

    def __init__(self, command: list[str]) -> None:
        self._command = command
        self._running: dict[str, Driver] = {}

    async def get(self, name: str) -> Driver:
        if name not in self._running:
            process = await asyncio.create_subprocess_exec(
                *self._command, stdin=PIPE, stdout=PIPE, limit=MAX_LINE_BYTES
            )
            self._running[name] = Driver(process)
        return self._running[name]

    async def kill_all(self) -> None:
        for name in list(self._running):
            await self._running.pop(name).kill()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill_all()
