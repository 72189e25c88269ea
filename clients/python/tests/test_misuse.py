"""Slips that only Python allows. None of them may look like a success."""

import asyncio
import copy
from collections.abc import Callable
from typing import Any

import pytest
from cluster import Cluster
from looped import looped

from calamus_client import Client, ConnectError, NotCommitted, Rollup, Series, aio, guard, op

UNSET: Any = None


@pytest.mark.parametrize(
    "call",
    [
        lambda db: op.add("t", "k", UNSET),
        lambda db: op.keep_previous("t", UNSET),
        lambda db: guard.version("t", "k", "!=", UNSET),
        lambda db: db.counters("c").add("k", None),
        lambda db: db.revoke_lease(None),
        lambda db: db.describe_lease(None),
        lambda db: db.watch(None),
        lambda db: db.text_index("t", "i").search(None),
        lambda db: db.series("s").append(Series({"a": "b", "city": UNSET}, [(1, 1.0)])),
        lambda db: db.series("s").append(Series({"a": "b"}, rollups=[Rollup(count=1)])),
        lambda db: db.txn(guard.missing("t", "k"), op.put("t", "k", "v")),
        lambda db: db.txn(op.put("t", "k", "v"), when=guard.missing("t", "k")),
        lambda db: db.txn(op.put("t", "k", "v"), when=[None]),
        lambda db: db.txn(op.put("t", "k", "v"), when=False),
        lambda db: db.txn([op.put("t", "k", "v")]),
        lambda db: db.index("t", "i").query(atleast=1),
        lambda db: db.index("t", "i").create("n", unique="no"),
    ],
)
def test_an_argument_is_not_dropped(db: Client, call: Callable[[Any], object]) -> None:
    with pytest.raises((TypeError, ValueError)):
        call(db)


def test_a_lock_serves_one_block(db: Client, tree: str) -> None:
    lock = db.lock(tree, "l", ttl=600)
    with lock:
        with pytest.raises(RuntimeError, match="another `with`"), lock:
            pass
        assert db.contenders(tree, "l")
    for ended in (lock, lock.lease):
        with pytest.raises(NotCommitted, match="no_such_lease"), ended:
            pass


def test_a_copy_of_a_session_repeats_no_sequence(db: Client, tree: str) -> None:
    with db.session() as session:
        sums = [one.txn(op.add(tree, "n", 1)).results[0].add.value for one in (copy.copy(session), session)]
    assert sums == [1, 2]


@looped
async def test_a_client_needs_its_loop_and_does_not_connect_after_its_close(cluster: Cluster, tree: str) -> None:
    async with aio.Client(cluster.endpoints, timeout=60) as db:
        with pytest.raises(NotCommitted, match="other_loop"):
            await asyncio.to_thread(asyncio.run, db.put(tree, "k", "v"))
    with pytest.raises(ConnectError, match="closed"):
        await db.connect()


@looped
async def test_tasks_that_share_an_iterator_get_each_item_once(cluster: Cluster, tree: str) -> None:
    async def drain(values: aio.Values) -> list[bytes]:
        return [found.key async for found in values]

    async with aio.Client(cluster.endpoints, timeout=60) as db:
        await db.txn(*(op.add_value(tree, key, "v") for key in "abc"))
        values = await db.list_values(tree, page_size=1)
        first, second = await asyncio.gather(drain(values), drain(values))
    assert sorted(first + second) == [b"a", b"b", b"c"]
