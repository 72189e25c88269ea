"""The command line, and the order in which the scenarios run."""

import argparse
import asyncio
import shlex
import signal
import sys
import time
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from pathlib import Path

from . import clients, contention, scenarios
from .cluster import running_cluster
from .driver import Drivers
from .patterns import Failed
from .steps import play


class Report:
    def __init__(self, verbose: bool) -> None:
        self.passed = 0
        self.failed = 0
        self._verbose = verbose

    async def add(self, name: str, check: Awaitable[None]) -> None:
        began = time.monotonic()
        try:
            await check
        except* Failed as failures:
            self.failed += 1
            print(f"FAILED  {name}", *failures.exceptions, sep="\n    ", flush=True)
        else:
            self.passed += 1
            if self._verbose:
                print(f"{time.monotonic() - began:4.1f} s  {name}", flush=True)


def program(text: str) -> Path:
    path = Path(text).absolute()
    if not path.is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a file: give the program calamus")
    return path


def named_command(text: str) -> tuple[str, list[str]]:
    name, _, command = text.partition("=")
    if not command:
        raise argparse.ArgumentTypeError(f"{text} has no command: write NAME=COMMAND")
    return name, shlex.split(command)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests/conformance/run", description="Checks that the clients behave alike.")
    add = parser.add_argument
    add("binary", type=program, help="the program calamus")
    add("filter", nargs="?", default="", help="run only the scenarios whose name contains this text")
    add("--client", action="append", default=[], choices=clients.NAMES, help="test this client; default: all")
    add("--driver", action="append", default=[], type=named_command, metavar="NAME=COMMAND", help="test this driver")
    add("--reuse", action="store_true", help="skip the lint, and keep the clients that an earlier run installed")
    add("--older", type=program, metavar="BINARY", help="use this older calamus instead of imitating one")
    add("--verbose", action="store_true", help="also list the scenarios that pass")
    return parser.parse_intermixed_args()


async def run_all(arguments: argparse.Namespace, commands: dict[str, list[str]], report: Report) -> None:
    # Cancelling ends the children and removes their data.
    this_task = asyncio.current_task()
    assert this_task
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, this_task.cancel)

    chosen = [scenario for scenario in scenarios.load() if arguments.filter in scenario.name]
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(running_cluster(arguments.binary))
        older = None
        if arguments.older:
            older = await stack.enter_async_context(running_cluster(arguments.older))

        async def run_client(name: str, killing: bool) -> None:
            async with Drivers(commands[name]) as drivers:
                for scenario in chosen:
                    if scenario.kills_a_node == killing and scenario.applies_to(name):
                        await report.add(f"{name}: {scenario.name}", play(scenario, drivers, cluster, older))

        # Most scenarios disturb only their own relay, so the clients can share the cluster.
        async with asyncio.TaskGroup() as tasks:
            for name in commands:
                tasks.create_task(run_client(name, killing=False))
        for name in commands:
            await run_client(name, killing=True)
        if arguments.filter in contention.NAME:
            await report.add(contention.NAME, contention.play(commands, cluster))


def main() -> None:
    arguments = parse_arguments()
    names = arguments.client
    if not names and not arguments.driver:
        names = clients.NAMES
    commands = {name: clients.command(name, arguments.binary, arguments.reuse) for name in names}
    commands.update(arguments.driver)

    began = time.monotonic()
    report = Report(arguments.verbose)
    try:
        asyncio.run(run_all(arguments, commands, report))
    except KeyboardInterrupt, asyncio.CancelledError:
        sys.exit("the run was interrupted")
    print(f"{', '.join(commands)}: {report.passed} passed, {report.failed} failed in {time.monotonic() - began:.0f} s")
    if report.failed:
        sys.exit("to repeat a scenario, add --reuse, --client with its client, and a part of its name")
    if not report.passed:
        sys.exit(f"no scenario has {arguments.filter!r} in its name: see tests/conformance/scenarios")


main()
