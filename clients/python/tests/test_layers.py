"""What the conformance suite does not cover of the layers: concurrency, and the forms of Python's arguments."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import Cluster
from looped import looped

from calamus_client import Client, RawJson, ReadError, Series, aio
from calamus_client._layers import samples


def test_threads_share_a_counter(db: Client, tree: str) -> None:
    with ThreadPoolExecutor(8) as pool:
        values = pool.map(db.counters(tree).add, ["hot"] * 100)
    assert sorted(values) == list(range(1, 101))


@looped
async def test_more_tasks_than_a_session_has_room_for_share_a_counter(cluster: Cluster, tree: str) -> None:
    async with aio.Client(cluster.endpoints, timeout=60) as db:
        values = await asyncio.gather(*(db.counters(tree).add("hot") for _ in range(600)))
    assert sorted(values) == list(range(1, 601))


def test_the_values_of_a_query(db: Client, tree: str) -> None:
    db.put(tree, "even", f'{{"n": {2**53}}}')
    db.put(tree, "odd", f'{{"n": {2**53 + 1}}}')
    index = db.index(tree, "n")
    index.create("n", upgrade_format=True)
    index.wait_until_ready(60)

    assert [entry.key for entry in index.query(2**53 + 1)] == [b"odd"]
    assert [entry.key for entry in index.query(at_least=None, at_most=RawJson(str(2**53)))] == [b"even"]
    with pytest.raises(ReadError, match="bad_query"):
        index.query(math.nan)
    with pytest.raises(ValueError, match="both `at_least` and `above`"):
        index.query(at_least=0, above=0)
    with pytest.raises(TypeError, match="holds no bytes"):
        index.query(b"1")  # type: ignore[arg-type]


def test_a_bad_matcher_deletes_nothing(db: Client, tree: str) -> None:
    collection = db.series(tree)
    wind = Series({"__name__": "wind"}, [(1, math.inf), (2, 0.5)])
    collection.append(wind, Series({"__name__": "rain"}, [(1, 1.0)]))
    bad: list[Any] = [None, {"room": None}, ("room", "==", ""), ("room", "=", None)]
    for matcher in bad:
        with pytest.raises(ValueError, match="is no matcher"):
            collection.delete(matcher)
    assert collection.query("wind") == [wind]
    assert collection.query(wind.labels, limit=1) == [Series(wind.labels, wind.samples[:1])]


def test_the_parts_of_an_append_keep_each_limit_and_the_order() -> None:
    given = [Series({"a": "long"}, [(time_ms, 1.0) for time_ms in range(250_000)])]
    given += [Series({"a": "many"}, [(time_ms, 1.0)]) for time_ms in range(250_000, 275_000)]
    given += [Series({"a": "n" * 1000}, [(time_ms, 1.0)]) for time_ms in range(275_000, 280_000)]
    times_ms: list[int] = []
    for part in samples.split(given):
        assert 1 <= len(part) <= samples.APPEND_SERIES
        assert sum(len(series.values) for series in part) <= samples.APPEND_SAMPLES
        assert sum(series.ByteSize() for series in part) < 2 * samples.APPEND_BYTES
        times_ms += (time_ms for series in part for time_ms in series.times_ms)
    assert times_ms == list(range(280_000))


def test_a_query_logs_its_warning_once(db: Client, tree: str, caplog: pytest.LogCaptureFixture) -> None:
    db.put(tree, "k", '{"postcode": "7"}')
    index = db.index(tree, "i")
    index.create("postcode")
    index.wait_until_ready(60)
    assert index.query(above=1) == db.run(lambda txn: txn.query(tree, "i", above=1)) == []
    assert sum("postcode" in message for message in caplog.messages) == 1
