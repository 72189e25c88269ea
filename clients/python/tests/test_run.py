"""Transactions that retry, beyond the conformance suite: threads, the decorator, and random writes."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from relay import Relay

from calamus_client import Client, NotCommitted, Transaction, op, transactional


def test_threads_never_insert_an_eleventh_key(db: Client, tree: str) -> None:
    @transactional
    def insert(txn: Transaction, key: int) -> bool:
        has_room = txn.count(tree) < 10
        if has_room:
            txn.put(tree, str(key), "")
        return has_room

    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda key: insert(db, key), range(40))) == db.count(tree) == 10


def test_threads_share_one_transaction(db: Client, tree: str) -> None:
    db.txn(*(op.add(tree, str(key), key) for key in range(100)))
    with ThreadPoolExecutor(8) as threads:
        read = db.run(lambda txn: list(threads.map(lambda key: txn.get_int(tree, str(key)), range(100))))
    assert read == list(range(100))


def test_a_decorated_function_joins_its_callers_transaction(db: Client, tree: str) -> None:
    @transactional
    def inner(txn: Transaction) -> None:
        txn.add(tree, "n", 1)

    @transactional
    def outer(txn: Transaction) -> None:
        inner(txn)
        raise LookupError(txn.get_int(tree, "n"))

    with pytest.raises(LookupError, match="1"):
        outer(db)
    assert db.get(tree, "n", default="missing") == "missing"


def test_an_async_function_is_refused(db: Client, tree: str) -> None:
    async def write(txn: Transaction) -> None:
        txn.put(tree, "k", "v")

    with pytest.raises(TypeError, match="calamus_client.aio"):
        _ = db.run(write)


def test_a_timeout_of_zero_allows_one_attempt(db: Client, tree: str) -> None:
    def collide(txn: Transaction) -> None:
        txn.add(tree, "hot", txn.get_int(tree, "hot"))
        db.txn(op.add(tree, "hot", 1))

    with pytest.raises(NotCommitted, match="hot.*conflict"):
        db.run(collide, timeout=0)
    assert db.run(lambda txn: txn.get_int(tree, "hot")) == 1


def test_an_idle_session_is_replaced(relay: Relay, relayed: Client, tree: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("calamus_client._run.commits.IDLE_SECONDS", 0)
    for _ in range(2):
        relayed.run(lambda txn: txn.add(tree, "n", 1))
    assert relay.calls.count("OpenSession") == 2


def test_reads_see_what_the_commit_then_stores(db: Client, tree: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("calamus_client._run.transaction.PAGE_ENTRIES", 3)
    dice = random.Random(1)
    letters = (0, 1, 97, 255)
    keys = [bytes([first]) for first in letters] + [bytes([first, last]) for first in letters for last in letters]

    @transactional
    def write_and_read(txn: Transaction, prefix: bytes, limit: int, reverse: bool) -> object:
        for _ in range(8):
            key = dice.choice(keys)
            match dice.randrange(16):
                case 0:
                    txn.delete_range(tree, prefix=key)
                case 1:
                    txn.delete_range(tree, start=key, end=max(key, dice.choice(keys)) + b"\0")
                case 2 | 3 | 4:
                    txn.delete(tree, key)
                case 5 | 6 | 7 | 8:
                    txn.put(tree, key, bytes(8))
                case amount:
                    txn.add(tree, key, amount)
        entries = txn.scan(tree, prefix=prefix, limit=limit, reverse=reverse)
        return [(entry.key, entry.value) for entry in entries], txn.count(tree, prefix=prefix)

    db.txn(op.create_tree(tree))
    for _ in range(60):
        prefix, limit, reverse = dice.choice([b"", b"", b"a", b"\xff"]), dice.randint(1, 15), dice.random() < 0.5
        seen = write_and_read(db, prefix, limit, reverse)
        stored = [(entry.key, entry.value) for entry in db.scan(tree, prefix=prefix, limit=limit, reverse=reverse)]
        assert seen == (stored, db.count(tree, prefix=prefix))
