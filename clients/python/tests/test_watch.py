"""Watches, and streams that a relay cuts or falsifies."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from relay import Edit, Relay

from calamus_client import Client, Position, PositionLost, ReadError, Watch, op
from calamus_client.v1 import watch_pb2 as pb

Messages = Iterator[pb.WatchResponse]
# Field 99, which no version has.
LATER_CASE = b"\x9a\x06\x00"


def keys(watch: Watch) -> list[bytes]:
    txn = watch.poll(60)
    assert txn
    return [change.key for change in txn.changes if change.kind == "put"]


def test_a_watch_continues_a_scan_and_a_stored_position(db: Client, tree: str) -> None:
    db.put(tree, "a0", "old")
    scanned = db.scan(tree).position
    db.put(tree, "a1", "new")
    db.put(tree, "b", "outside")
    db.delete(tree, "a0")
    with db.watch(tree, prefix="a", after=scanned) as watch:
        assert [(c.tree, c.kind, c.key, c.value) for c in next(watch).changes] == [(tree, "put", b"a1", b"new")]
        stored = str(watch.position)
    with db.watch(tree, prefix="a", after=Position.parse(stored)) as watch:
        assert [(change.kind, change.key) for change in next(watch).changes] == [("delete", b"a0")]
        assert watch.poll(0) is None
    with db.watch(tree, after="oldest", keys_only=True) as watch:
        assert [(change.kind, change.value) for change in next(watch).changes] == [("tree_created", b""), ("put", b"")]


def test_previous_values(db: Client, tree: str) -> None:
    position = db.txn(op.keep_previous(tree), op.put(tree, "k", "1")).position
    assert position
    db.txn(op.put(tree, "k", "2"), op.put(tree, "new", "3"))
    db.delete(tree, "k")
    with db.watch(tree, after=position, previous=True) as watch:
        changes = [*next(watch).changes, *next(watch).changes]
    seen = [(change.key, change.previous and change.previous.value, change.value) for change in changes]
    assert seen == [(b"k", b"1", b"2"), (b"new", b"", b"3"), (b"k", b"2", b"")]


def test_progress_moves_the_position(db: Client, tree: str) -> None:
    with db.watch(tree, heartbeat=0.05) as watch:
        elsewhere = db.put(f"{tree}.other", "k", "v").position
        assert elsewhere
        assert any(watch.poll(0.05) is None and watch.position.txn_id >= elsewhere.txn_id for _ in range(1000))
        db.put(tree, "k", "v")
        assert keys(watch) == [b"k"]


def test_close_ends_a_reader_in_another_thread(db: Client, tree: str) -> None:
    with ThreadPoolExecutor(1) as threads, db.watch(tree, heartbeat=600) as watch:
        reader = threads.submit(list, watch)
        db.put(f"{tree}.other", "k", "v")
        watch.close()
        assert reader.result(60) == []


def test_a_position_of_another_database_is_lost(db: Client, tree: str) -> None:
    with pytest.raises(PositionLost) as lost:
        db.watch(tree, after=replace(db.watch(tree).position, database_id="f" * 32))
    assert lost.value.reason == "other_timeline"


def in_parts(messages: Messages) -> Messages:
    for message in messages:
        changes = list(message.transaction.changes)
        for at, change in enumerate(changes, 1):
            part = pb.WatchResponse(transaction=message.transaction)
            del part.transaction.changes[:]
            part.transaction.changes.append(change)
            part.transaction.more = at < len(changes)
            yield part
        if not changes:
            yield message


def cut_within_a_transaction(messages: Messages) -> Messages:
    for message in in_parts(messages):
        yield message
        if message.transaction.more:
            return


def later_event(messages: Messages) -> Messages:
    yield next(messages)
    yield pb.WatchResponse.FromString(LATER_CASE)
    # Only a new stream has the transactions that this event stands for.
    yield pb.WatchResponse(progress=pb.WatchProgress(txn_id=1 << 40))


def cut_off(messages: Messages) -> Messages:
    yield (first := next(messages))
    stale = pb.WatchResponse(progress=pb.WatchProgress(txn_id=first.begin.position.txn_id))
    stale.progress.read_point.age_micros = 60_000_000
    for _ in messages:
        yield stale


def purged(*others: str) -> Edit:
    end = pb.WatchEnd(not_held=pb.WatchNotHeld(members=[{"address": other} for other in others]))
    return lambda _: iter([pb.WatchResponse(end=end)])


@pytest.mark.parametrize("edit", [cut_within_a_transaction, later_event, cut_off])
def test_a_new_stream_delivers_the_whole_transaction(relay: Relay, relayed: Client, tree: str, edit: Edit) -> None:
    relayed.put(tree, "a", "")
    relay.watches = [edit, in_parts]
    with relayed.watch(tree) as watch:
        relayed.txn(op.put(tree, "b", ""), op.put(tree, "c", ""))
        assert keys(watch) == [b"b", b"c"]
    assert relay.calls.count("Watch") == 2


@pytest.mark.parametrize("copies", [0, 2], ids=["gap", "repeat"])
def test_disorder_is_never_delivered(relay: Relay, relayed: Client, tree: str, copies: int) -> None:
    def edit(messages: Messages) -> Messages:
        yield next(messages)
        yield from [next(messages)] * copies
        yield from messages

    relay.watches = [edit]
    with relayed.watch(tree, heartbeat=600) as watch:
        relayed.put(tree, "a", "")
        relayed.put(tree, "b", "")
        if copies:
            assert keys(watch) == [b"a"]
        with pytest.raises(ReadError, match="out_of_order"):
            keys(watch)
        assert keys(watch) == [b"b" if copies else b"a"]


def test_a_change_of_a_later_version_is_reported(relay: Relay, relayed: Client, tree: str) -> None:
    def edit(messages: Messages) -> Messages:
        for message in messages:
            if message.HasField("transaction"):
                message.transaction.changes.append(pb.WatchChange.FromString(LATER_CASE))
            yield message

    relay.watches = [edit]
    with relayed.watch(tree) as watch:
        relayed.put(tree, "k", "v")
        assert [change.kind for change in next(watch).changes] == ["tree_created", "put", "unknown"]


def test_a_purged_position_is_tried_on_every_member(relay: Relay, other_relay: Relay, tree: str) -> None:
    with Client([relay.address, other_relay.address], timeout=60) as db:
        position = db.put(tree, "a", "").position
        assert position
        db.put(tree, "b", "")
        relay.watches, other_relay.watches = [purged(other_relay.address)], [purged(relay.address)]
        with pytest.raises(PositionLost, match="not_held"):
            db.watch(tree, after=position)
        assert relay.watches == other_relay.watches == []

        with db.watch(tree) as watch:
            first, second = (relay, other_relay) if watch.node == relay.address else (other_relay, relay)
        first.watches = [purged(second.address)] * 100
        with db.watch(tree, after=position) as watch:
            assert (keys(watch), watch.node) == ([b"b"], second.address)
