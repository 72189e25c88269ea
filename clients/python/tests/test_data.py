"""Reads and writes on a healthy cluster."""

import socket
from collections.abc import Callable
from importlib.resources import files
from typing import Any

import pytest
from cluster import Cluster
from relay import Relay, lose_answer

from calamus_client import Client, ConnectError, NotCommitted, Position, ReadError, guard, op


def test_the_installed_package_has_its_types() -> None:
    assert (files("calamus_client") / "py.typed").is_file()
    assert (files("calamus_client") / "v1" / "kv_pb2.pyi").is_file()


def test_put_get_delete(db: Client, tree: str) -> None:
    with pytest.raises(ReadError) as missing:
        db.get(tree, "k")
    assert missing.value.reason == "no_such_tree"
    position = db.put(tree, "kü", b"").position
    entry = db.get(tree, b"k\xc3\xbc")
    assert position and entry and (entry.value, entry.version) == (b"", position.txn_id)
    assert db.delete(tree, "kü").results[0].delete.previous_version == position.txn_id
    assert db.get(tree, "kü") is None
    assert db.delete(tree, "kü").position is None


def test_scan_options(db: Client, tree: str) -> None:
    written = db.txn(*(op.put(tree, key, "v") for key in ("a1", "a2", "b1", "c1")))
    assert [entry.key for entry in db.scan(tree, prefix="a")] == [b"a1", b"a2"]
    assert [entry.key for entry in db.scan(tree, start="a2", end="c1")] == [b"a2", b"b1"]
    last = db.scan(tree, reverse=True, limit=1, keys_only=True)
    assert [(entry.key, entry.value) for entry in last] == [(b"c1", b"")]
    assert last.position == written.position
    assert list(db.scan(tree, prefix="z")) == []


def test_guards_choose_the_branch(db: Client, tree: str) -> None:
    position = db.put(tree, "k", "v").position
    assert position
    at = position.txn_id
    true = [guard.exists(tree, "k"), guard.missing(tree, "x"), guard.value(tree, "k", "v")]
    true += [guard.version(tree, "k", "==", at), guard.version(tree, "k", "!=", 0)]
    true += [guard.version(tree, "k", "<", at + 1), guard.version(tree, "k", ">", at - 1)]
    false = [guard.exists(tree, "x"), guard.missing(tree, "k"), guard.value(tree, "k", "w")]
    false += [guard.version(tree, "k", "==", at + 1), guard.version(tree, "k", "!=", at)]
    false += [guard.version(tree, "k", "<", at - 1), guard.version(tree, "k", ">", at + 1)]
    for one in false:
        done = db.txn(op.add(tree, "n", 1), when=[*true, one], otherwise=[op.get(tree, "k")])
        assert (done.guards_held, done.position, done.results[0].get.entry.value) == (False, None, b"v")
    done = db.txn(op.add(tree, "n", -2), op.put_next(tree, "q", ""), op.delete_range(tree, prefix="k"), when=true)
    added, numbered, deleted = done.results
    assert (added.add.value, numbered.put_next.number, deleted.delete_range.deleted) == (-2, 1, 1)


def test_a_large_range_is_deleted_in_parts(db: Client, relay: Relay, relayed: Client, tree: str) -> None:
    for batch in range(11):
        db.txn(*(op.put(tree, f"k{batch:02}{key:04}", "") for key in range(9500)))
    db.put(tree, "other", "")
    relay.txns = [lose_answer]
    assert relayed.delete_range(tree, prefix="k") == 11 * 9500
    assert relay.calls.count("Split") > 1
    assert [entry.key for entry in db.txn(op.scan(tree)).results[0].scan.entries] == [b"other"]
    assert db.delete_range(tree) == 1


def test_ranges_of_values(db: Client, tree: str) -> None:
    db.txn(*(op.add_value(tree, "k", value) for value in "abcde"), op.remove_values(tree, "k", start="e"))
    pages = db.list_values(tree, value_start="b", page_size=2)
    assert [list(found.values) for found in pages] == [[b"b", b"c"], [b"d"]]


def test_the_status_has_all_members(cluster: Cluster, db: Client) -> None:
    assert {member.name: member.address for member in db.status().members} == cluster.addresses


def test_messages_above_4_mib(db: Client, tree: str) -> None:
    value = bytes(range(256)) * (5 << 12)
    with db.watch(tree) as watch:
        db.put(tree, "a", value)
        db.put(tree, "b", value)
        # Neither an unread watch nor an unread scan holds up other calls.
        scan = db.scan(tree)
        entry = db.get(tree, "a")
        assert entry and entry.value == value
        assert [entry.value == value for entry in scan] == [True, True]
        assert next(watch).changes[-1].value == value


@pytest.mark.parametrize(
    ("key_bytes", "value_bytes", "reason"), [(2049, 0, "key_too_long"), (1, 17 << 20, "txn_too_large")]
)
def test_a_refused_write_is_not_committed(db: Client, tree: str, key_bytes: int, value_bytes: int, reason: str) -> None:
    with pytest.raises(NotCommitted) as refused:
        db.put(tree, bytes(key_bytes), bytes(value_bytes))
    assert refused.value.reason == reason


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda db: Client("127.0.0.1"), "not HOST:PORT"),
        (lambda db: Client([]), "not HOST:PORT"),
        (lambda db: Client("", timeout=0), "out of range"),
        (lambda db: Client("", user="ann"), "give both"),
        (lambda db: Client("", user="ann", password="secret"), "needs TLS"),
        (lambda db: op.put("t", "k", None), "bytes or str"),  # type: ignore[arg-type]
        (lambda db: op.delete_range("t", end=""), "no upper bound"),
        (lambda db: db.scan("t", limit=0), "below 1"),
        (lambda db: db.watch("t", after=7), "give a Position"),
        (lambda db: Client("", read_from="near"), "reads cannot go"),  # type: ignore[arg-type]
        (lambda db: db.put("t", "k", "v", ttl=-1), "out of range"),
        (lambda db: db.put("t", "k", "v", ttl=1, lease=1), "one of them"),
        (lambda db: db.with_max_age(-1), "out of range"),
        (lambda db: Position.parse("7"), "DATABASE/TIMELINE/TXN"),
    ],
)
def test_bad_arguments(db: Client, call: Callable[[Client], object], says: str) -> None:
    with pytest.raises((ValueError, TypeError), match=says):
        call(db)


def test_one_address_that_answers_is_enough(cluster: Cluster, tree: str) -> None:
    with socket.socket() as refusing, socket.create_server(("127.0.0.1", 0)) as silent:
        refusing.bind(("127.0.0.1", 0))
        dead = [f"127.0.0.1:{one.getsockname()[1]}" for one in (refusing, silent)]
        with pytest.raises(ConnectError, match=f"no node answered: .*{dead[0]}"):
            Client(dead[0], timeout=0.3)
        with Client([*dead, cluster.addresses["n3"]]) as db:
            assert db.put(tree, "k", "v").position


def test_a_closed_client_sends_nothing(db: Client, tree: str) -> None:
    watch = db.watch(tree)
    db.close()
    with pytest.raises(NotCommitted, match="closed"):
        db.put(tree, "k", "v")
    with pytest.raises(ReadError, match="closed"):
        next(watch)


@pytest.mark.parametrize("bound", ["prefix", "start"])
def test_a_bound_of_none_deletes_nothing(db: Client, tree: str, bound: str) -> None:
    unset: dict[str, Any] = {bound: None}
    with pytest.raises(TypeError, match="NoneType"):
        op.delete_range(tree, **unset)
    with pytest.raises(TypeError, match="NoneType"):
        db.delete_range(tree, **unset)


def test_an_empty_bound_of_a_delete_warns() -> None:
    with pytest.warns(UserWarning, match="`prefix` is empty"):
        assert op.delete_range("t", prefix=b"") == op.delete_range("t")
