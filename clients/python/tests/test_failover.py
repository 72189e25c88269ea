"""Nodes die or hang under load."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Cluster

from calamus_client import Client, OutcomeUnknown, ReadError, op
from calamus_client import _nodes as nodes

WRITERS = 4


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_sessions_and_a_watch_outlive_the_leader(cluster: Cluster, tree: str, how: signal.Signals) -> None:
    leader = cluster.leader()
    stop = threading.Event()
    # The client is given only the address that fails.
    with Client(cluster.addresses[leader], timeout=60) as db, db.watch(tree, heartbeat=0.1) as watch:
        assert watch.node == cluster.addresses[leader]
        sums: list[list[int]] = [[] for _ in range(WRITERS)]
        seen: list[int] = []

        def write(mine: list[int]) -> None:
            with db.session() as session:
                while not stop.is_set():
                    mine.append(session.txn(op.add(tree, "n", 1)).results[0].add.value)

        def watch_until(total: int) -> None:
            while len(seen) < total:
                txn = watch.poll(60)
                assert txn, f"the watch stalled after {len(seen)} transactions"
                seen.append(int.from_bytes(txn.changes[-1].value, "little"))

        with ThreadPoolExecutor(WRITERS) as threads:
            writers = [threads.submit(write, mine) for mine in sums]
            try:
                watch_until(100)
                with cluster.without(leader, how):
                    watch_until(sum(map(len, sums)) + 100)
                    assert watch.node != cluster.addresses[leader]
                    stop.set()
                    for writer in writers:
                        writer.result()
            finally:
                stop.set()

        # Each write raised the counter once, and the watch saw each once and in order.
        expected = list(range(1, sum(map(len, sums)) + 1))
        assert sorted(value for mine in sums for value in mine) == expected
        watch_until(len(expected))
        assert seen == expected
        assert db.txn(op.add(tree, "n", 1)).results[0].add.value == len(expected) + 1


def test_a_write_to_a_node_that_is_known_to_be_dead_goes_to_another(cluster: Cluster, tree: str) -> None:
    with Client(cluster.endpoints, timeout=60) as db:
        with cluster.without(cluster.leader()):
            # This returns once a new leader has committed, long after the client's connection was closed.
            cluster.cli("put", tree, "k", "v", "--session", str(cluster.folder / f"{tree}.session"))
            assert db.txn(op.add(tree, "n", 1)).results[0].add.value == 1


def test_a_write_is_not_sent_to_a_frozen_leader(cluster: Cluster, tree: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "FRESH_SECONDS", 600.0)
    monkeypatch.setattr(nodes, "ALIVE_SECONDS", 0.0)
    with Client(cluster.endpoints, timeout=60) as db, cluster.without(cluster.leader(), signal.SIGSTOP):
        assert db.txn(op.add(tree, "n", 1)).results[0].add.value == 1


def test_a_write_at_a_frozen_leader_is_unknown_after_the_election(
    cluster: Cluster, tree: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "FRESH_SECONDS", 600.0)
    monkeypatch.setattr(nodes, "ALIVE_SECONDS", 600.0)
    leader = cluster.leader()
    with Client(cluster.endpoints, timeout=60) as db, cluster.without(leader, signal.SIGSTOP):
        with pytest.raises(OutcomeUnknown, match="another node leads now"):
            db.put(tree, "k", "v")
        assert db.txn(op.add(tree, "n", 1)).results[0].add.value == 1


def test_a_watch_leaves_a_frozen_leader_before_its_heartbeat_once_a_write_has_moved(
    cluster: Cluster, tree: str
) -> None:
    leader = cluster.leader()
    with Client(cluster.addresses[leader], timeout=60) as db, db.watch(tree, heartbeat=600) as watch:
        assert watch.node == cluster.addresses[leader]
        with db.session() as session, cluster.without(leader, signal.SIGSTOP):
            session.txn(op.put(tree, "k", "v"))
            txn = watch.poll(60)
            assert txn and txn.changes[-1].key == b"k"


def test_a_scan_that_breaks_off_does_not_look_complete(cluster: Cluster, db: Client, tree: str) -> None:
    for key in range(8):
        db.put(tree, str(key), bytes(4 << 20))
    leader = cluster.leader()
    with Client(cluster.addresses[leader], timeout=60) as reader:
        scan = reader.scan(tree)
        with cluster.without(leader), pytest.raises(ReadError, match="the scan broke off"):
            list(scan)
        with pytest.raises(ReadError, match="the scan broke off"):
            next(scan)
