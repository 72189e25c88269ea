"""All clients contend for one lock while the leader is killed, and never two hold it.

There are three witnesses: the runner's own record of the holder, the rising fences, and a counter that each holder
reads and writes in separate calls.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import cycle, islice

from .cluster import Cluster
from .driver import Driver, Drivers
from .patterns import Failed, check
from .scenarios import DEFAULT_TIMEOUT_MS
from .steps import eventually

NAME = "contention: one lock has one holder while the leader is killed"
LOCKS = "contention-locks"
COUNTER = {"tree": "contention", "key": "turns"}
MIN_CONTENDERS = 3
TURNS_PER_PHASE = 3
# No lease may end during a failover, because the lock would then rightly pass on.
TTL_MS = 30_000


class Contest:
    def __init__(self, contenders: dict[str, Driver], cluster: Cluster) -> None:
        self._contenders = contenders
        self._cluster = cluster
        self._holder: str | None = None
        self._fence = 0
        self._turns = 0

    async def kill_while_held(self) -> None:
        """The holder keeps the lock through a failover, with all others in the queue."""
        first, *others = self._contenders
        await self._acquire(first)

        async def all_are_queued() -> None:
            queued = await self._contenders[first].call("count", tree=LOCKS)
            check(len(self._contenders), queued, "the length of the queue")

        async with asyncio.TaskGroup() as tasks:
            for name in others:
                tasks.create_task(self._take_turns(name))
            await eventually(all_are_queued)
            await self._cluster.kill_leader()
            await self._count(first)
            await self._cluster.restart_killed()
            await self._release(first)

    async def kill_while_passed_on(self) -> None:
        """The leader dies at any point of the recipe. Each contender takes further turns after that."""

        async def contend(name: str, kill: asyncio.Task[None]) -> None:
            while not kill.done():
                await self._take_turns(name)
            await self._take_turns(name)

        async with asyncio.TaskGroup() as tasks:
            kill = tasks.create_task(self._cluster.kill_leader())
            for name in self._contenders:
                tasks.create_task(contend(name, kill))
        await self._cluster.restart_killed()

    async def _take_turns(self, name: str) -> None:
        try:
            for _ in range(TURNS_PER_PHASE):
                await self._acquire(name)
                await self._count(name)
                await self._release(name)
        except Failed as failure:
            raise Failed(f"{name}: {failure}") from None

    async def _acquire(self, name: str) -> None:
        lock = await self._contenders[name].call("lock", tree=LOCKS, name="lock", ttl_ms=TTL_MS)
        check(None, self._holder, "another holder")
        check({"$above": self._fence}, lock["fence"], "the fence")
        self._holder = name
        self._fence = int(lock["fence"])

    async def _count(self, name: str) -> None:
        driver = self._contenders[name]
        check({"value": str(self._turns)}, await driver.call("get", **COUNTER), "the counter")
        self._turns += 1
        put = {"op": "put", "value": str(self._turns), **COUNTER}
        done = await driver.call("txn", ops=[put], when=[{"guard": "lock"}], session=True)
        check({"guards_held": True}, done, "the holder's write")

    async def _release(self, name: str) -> None:
        self._holder = None
        await self._contenders[name].call("unlock")


async def play(commands: dict[str, list[str]], cluster: Cluster) -> None:
    clients = islice(cycle(commands), max(len(commands), MIN_CONTENDERS))
    async with AsyncExitStack() as stack:
        contenders = {}
        for number, client in enumerate(clients, 1):
            drivers = await stack.enter_async_context(Drivers(commands[client]))
            driver = await drivers.get("main")
            await driver.call("connect", addresses=cluster.members, timeout_ms=DEFAULT_TIMEOUT_MS)
            await driver.call("session_open", ttl_ms=10 * TTL_MS)
            contenders[f"contender {number} ({client})"] = driver
        await driver.call("txn", ops=[{"op": "put", "value": "0", **COUNTER}], session=True)

        contest = Contest(contenders, cluster)
        await contest.kill_while_held()
        await contest.kill_while_passed_on()
