"""What only asyncio has: calls that share a stream, and cancellation."""

import asyncio
import inspect
import signal
from collections.abc import Iterator
from unittest.mock import create_autospec

import pytest
from cluster import Cluster
from looped import looped
from relay import Refusal, Relay

import calamus_client
from calamus_client import Committed, NotCommitted, OutcomeUnknown, ReadError, aio, op
from calamus_client.aio import Client, Transaction
from calamus_client.v1.kv_pb2 import TxnStreamResponse

Answers = Iterator[TxnStreamResponse]


@pytest.fixture(autouse=True)
def patient_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, calls would otherwise go alone."""
    monkeypatch.setattr("calamus_client._io.txn_stream.OPEN_SECONDS", 30)


async def add_many(db: Client, tree: str, calls: int) -> list[Committed | BaseException]:
    """Adds 1 to each of as many keys."""
    return await asyncio.gather(*(db.txn(op.add(tree, str(key), 1)) for key in range(calls)), return_exceptions=True)


def test_both_forms_have_the_same_methods() -> None:
    for name in aio.__all__:
        blocking = {method for method in dir(getattr(calamus_client, name)) if not method.startswith("_")}
        awaited = {method for method in dir(getattr(aio, name)) if not method.startswith("_")}
        assert blocking == awaited - {"connect"}
    mocked = create_autospec(calamus_client.Client, instance=True)
    assert not inspect.isawaitable(mocked.put("tree", "key", "value"))


@looped
async def test_concurrent_calls_share_a_stream_and_get_their_own_answers(relay: Relay, tree: str) -> None:
    keys = [b"%d" % number for number in range(1500)]
    async with Client(relay.address, timeout=60) as db:
        *_, refused = await asyncio.gather(*(db.put(tree, key, key) for key in [*keys, b""]), return_exceptions=True)
        *entries, missing = await asyncio.gather(
            *(db.get(tree, key) for key in keys), db.get("none", "k", default=None)
        )
    assert isinstance(refused, NotCommitted) and missing is None
    assert [entry and entry.value for entry in entries] == keys
    assert len(relay.calls) < 100


def break_off(answers: Answers) -> Answers:
    next(answers)
    raise Refusal


def drop_details(answers: Answers) -> Answers:
    for message in answers:
        for answer in message.answers:
            answer.error.code = 14
        yield message


@pytest.mark.parametrize("breaks", [True, False], ids=["broken stream", "errors without a detail"])
@looped
async def test_a_doubt_on_the_stream_is_unknown_and_never_repeated(relay: Relay, tree: str, breaks: bool) -> None:
    relay.streams = [break_off if breaks else drop_details]
    async with Client(relay.address, timeout=60) as db:
        outcomes = await add_many(db, tree, 50)
        assert [type(outcome) for outcome in outcomes] == [Committed] + [OutcomeUnknown] * 49
        assert {entry.value[0] async for entry in db.scan(tree)} == {1}


@looped
async def test_calls_that_fail_together_share_the_search_for_a_node(relay: Relay, tree: str) -> None:
    relay.streams = [break_off]
    async with Client(relay.address, timeout=60) as db:
        assert await asyncio.gather(*(db.get(tree, "k", default=0) for _ in range(100))) == [0] * 100
    assert relay.calls.count("Status") < 50


@looped
async def test_a_node_without_streams_gets_single_calls(relay: Relay, tree: str) -> None:
    relay.has_streams = False
    async with Client(relay.address, timeout=60) as db:
        assert {type(outcome) for outcome in await add_many(db, tree, 20)} == {Committed}
    assert (relay.calls.count("TxnStream"), relay.calls.count("Txn")) == (1, 20)


@looped
async def test_a_silent_stream_ends_at_the_timeout(relay: Relay, tree: str) -> None:
    relay.streams = [lambda answers: (TxnStreamResponse() for _ in answers)]
    async with Client(relay.address, timeout=1.5) as db:
        _, second = await add_many(db, tree, 2)
    assert isinstance(second, OutcomeUnknown) and second.reason == "timeout"


@looped
async def test_no_call_fails_when_streams_retire_or_others_are_cancelled(
    cluster: Cluster, tree: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("calamus_client._io.txn_stream.LIFETIME_SECONDS", 0.005)

    async def write() -> None:
        for _ in range(50):
            doomed = asyncio.create_task(db.put(tree, "other", ""))
            await asyncio.sleep(0)
            doomed.cancel()
            await db.txn(op.add(tree, "n", 1))

    async with Client(cluster.endpoints, timeout=60) as db:
        await asyncio.gather(*(write() for _ in range(8)))
        assert (await db.txn(op.add(tree, "n", 0))).results[0].add.value == 400


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
@looped
async def test_more_runs_than_sequences_commit_once_through_a_failover(
    cluster: Cluster, tree: str, how: signal.Signals
) -> None:
    leader = cluster.leader()

    async def count_up(txn: Transaction) -> None:
        txn.add(tree, "n", 1)

    async with Client(cluster.endpoints, timeout=60) as db:
        runs = [asyncio.create_task(db.run(count_up)) for _ in range(800)]
        await runs[100]
        with cluster.without(leader, how):
            await asyncio.gather(*runs)
            assert await db.run(lambda txn: txn.get_int(tree, "n")) == len(runs)


@looped
async def test_a_cancelled_read_leaves_the_transaction_in_order(cluster: Cluster, tree: str) -> None:
    async def read(txn: Transaction) -> int:
        await txn.get(tree, "a")
        doomed = asyncio.create_task(txn.get(tree, "a"))
        await asyncio.sleep(0)
        doomed.cancel()
        return await txn.get_int(tree, "b")

    async with Client(cluster.endpoints, timeout=60) as db:
        await db.txn(op.add(tree, "a", 1), op.add(tree, "b", 2))
        assert await db.run(read) == 2
        with pytest.raises(TypeError, match="async def"):
            await db.run(lambda txn: txn.put(tree, "a", ""))  # type: ignore[arg-type, return-value]


@looped
async def test_a_cancelled_watch_loses_nothing(cluster: Cluster, tree: str) -> None:
    async with Client(cluster.endpoints, timeout=60) as db, db.watch(tree) as watch:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)
        written = await db.put(tree, "k", "v")
        seen = await anext(watch)
        assert written.position and seen.position.txn_id == written.position.txn_id


@looped
async def test_a_cancelled_contender_leaves_the_queue(cluster: Cluster, tree: str) -> None:
    async with Client(cluster.endpoints, timeout=60) as db, db.lock(tree, "l", ttl=600) as held:
        waits = asyncio.Event()
        second = asyncio.create_task(db.lock(tree, "l", ttl=600, on_wait=lambda _: waits.set()))
        await waits.wait()
        second.cancel()
        await asyncio.wait([second])
        assert second.cancelled()
        assert [contender.fence for contender in await db.contenders(tree, "l")] == [held.fence]


@looped
async def test_closing_fails_what_runs_and_cancels_no_caller(cluster: Cluster, tree: str) -> None:
    async with Client(cluster.endpoints, timeout=60) as db:
        lease = await db.lease(600)
        watch = await db.watch(tree)
        reader = asyncio.create_task(watch.poll())
        writers = [asyncio.create_task(db.put(tree + "2", "k", "v")) for _ in range(500)]
        await writers[0]
    with pytest.raises(ReadError, match="closed"):
        await reader
    outcomes = await asyncio.gather(*writers, return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} <= {Committed, NotCommitted, OutcomeUnknown}
    assert lease.remaining == 0
