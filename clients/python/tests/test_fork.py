"""Forks, beyond the conformance suite. Each program has its own process, so that no other test's client is forked."""

import subprocess
import sys

from cluster import Cluster

from calamus_client import Client

PRELUDE = """
import asyncio, os, sys
from calamus_client import Client, NotCommitted, aio
endpoints, tree = sys.argv[1:]
"""

INSIDE_RUN = """
# The child needs no gRPC, whose threads may crash it if a call runs in the background.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

def count_and_fork(txn):
    txn.add(tree, "n", 1)
    if os.fork():
        os.wait()

try:
    with Client(endpoints, timeout=60) as db:
        db.run(count_and_fork)
except NotCommitted as error:
    print(error.reason, flush=True)
    os._exit(0)
"""

BEFORE_CONNECTING = """
db = aio.Client(endpoints, timeout=60)

async def count():
    async with db:
        print(await db.counters(tree).add("n"), flush=True)

if os.fork():
    os.wait()
asyncio.run(count())
os._exit(0)
"""


def output_of(program: str, cluster: Cluster, tree: str) -> list[str]:
    command = [sys.executable, "-c", PRELUDE + program, cluster.endpoints, tree]
    return subprocess.check_output(command, text=True, timeout=180).split()


def test_only_the_parent_commits_a_function_that_forks(cluster: Cluster, db: Client, tree: str) -> None:
    assert output_of(INSIDE_RUN, cluster, tree) == ["forked"]
    assert db.run(lambda txn: txn.get_int(tree, "n")) == 1


def test_an_asyncio_client_connects_after_a_fork(cluster: Cluster, tree: str) -> None:
    assert output_of(BEFORE_CONNECTING, cluster, tree) == ["1", "2"]
