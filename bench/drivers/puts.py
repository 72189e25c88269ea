"""Keeps puts in flight with asyncio, for `calamus-bench transactions`.

The one argument is a `Task` as JSON. The program prints the number of puts within the measured time.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import aetcd
from calamus_client.aio import Client

DISTINCT_VALUES = 64

Put = Callable[[bytes, bytes], Awaitable[object]]


@dataclass(frozen=True)
class Task:
    system: Literal["calamus", "etcd"]
    address: str
    in_flight: int
    keys: int
    value_bytes: int
    warm_up_seconds: int
    seconds: int


async def count_puts(task: Task, put: Put) -> int:
    values = [random.randbytes(task.value_bytes) for _ in range(DISTINCT_VALUES)]
    # A client may connect only when it is first used.
    await put(b"first", values[0])
    begin = time.monotonic() + task.warm_up_seconds
    end = begin + task.seconds

    async def writer() -> int:
        puts = 0
        while True:
            number = random.randrange(task.keys)
            await put(b"put-%010d" % number, random.choice(values))
            now = time.monotonic()
            if now >= end:
                return puts
            if now >= begin:
                puts += 1

    return sum(await asyncio.gather(*(writer() for _ in range(task.in_flight))))


async def measure(task: Task) -> int:
    if task.system == "calamus":
        async with Client(task.address) as calamus:
            return await count_puts(task, partial(calamus.put, "bench"))
    host, port = task.address.rsplit(":", 1)
    async with aetcd.Client(host, int(port)) as etcd:
        return await count_puts(task, etcd.put)


def main() -> None:
    task = Task(**json.loads(sys.argv[1]))
    puts = asyncio.run(measure(task))
    print(json.dumps({"puts": puts}))


if __name__ == "__main__":
    main()
