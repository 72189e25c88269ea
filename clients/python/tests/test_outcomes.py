"""What is sent again, and what is reported, when a relay loses requests and answers."""

import time
from collections.abc import Callable

import grpc
import pytest
from relay import Refusal, Relay, Step, lose_answer, lose_request, refuse

from calamus_client import Client, NotCommitted, OutcomeUnknown, guard, op
from calamus_client._io.threads import Threads, finish
from calamus_client._nodes import GRACE_SECONDS, Nodes
from calamus_client._session import close_session
from calamus_client.v1.kv_pb2 import ErrorDetail

BUSY = refuse(ErrorDetail(reason="overloaded", retryable=True))


@pytest.fixture
def too_late(monkeypatch: pytest.MonkeyPatch) -> Step:
    """A temporary refusal that arrives after the client's timeout."""

    def step(forward: Callable[[], bytes]) -> bytes:
        clock = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: clock() + 3600)
        return BUSY(forward)

    return step


def count(db: Client, tree: str) -> int:
    return db.txn(op.add(tree, "n", 0)).results[0].add.value


def test_a_write_whose_answer_is_lost_is_unknown_and_ran_once(relay: Relay, relayed: Client, tree: str) -> None:
    relay.txns = [lose_answer]
    with pytest.raises(OutcomeUnknown) as unknown:
        relayed.txn(op.add(tree, "n", 1))
    assert not isinstance(unknown.value, NotCommitted)
    assert count(relayed, tree) == 1


@pytest.mark.parametrize(
    "step",
    [
        refuse(ErrorDetail(outcome=ErrorDetail.UNKNOWN, retryable=True)),
        refuse(b"\x08\x4d\x28\x01"),
        refuse(b"\xff\xff\xff"),
        refuse(b""),
        lambda forward: b"",
    ],
    ids=["unknown", "later outcome class", "damaged detail", "empty detail", "response without outcome"],
)
def test_any_doubt_is_unknown(relay: Relay, relayed: Client, tree: str, step: Step) -> None:
    relay.txns = [step]
    with pytest.raises(OutcomeUnknown):
        relayed.put(tree, "k", "v")
    assert relay.calls.count("Txn") == 1


def test_a_refused_write_and_a_lost_read_are_repeated(relay: Relay, relayed: Client, tree: str) -> None:
    relay.txns = [BUSY, BUSY]
    assert relayed.txn(op.add(tree, "n", 1)).results[0].add.value == 1
    relay.txns = [lose_answer]
    assert relayed.txn(op.get(tree, "n")).results[0].get.HasField("entry")
    assert relay.calls.count("Txn") == 5


def test_refusals_until_the_timeout_are_not_committed(relay: Relay, relayed: Client, tree: str, too_late: Step) -> None:
    relay.txns = [BUSY, too_late]
    with pytest.raises(NotCommitted, match="overloaded"):
        relayed.put(tree, "k", "v")


def test_a_session_gets_the_first_response(relay: Relay, relayed: Client, tree: str) -> None:
    with relayed.session() as session:
        relay.txns = [lose_answer, lose_request, BUSY, lose_answer]
        assert session.txn(op.add(tree, "n", 1), when=[guard.missing(tree, "n")]).results[0].add.value == 1
        assert session.txn(op.add(tree, "n", 1)).results[0].add.value == 2


def test_a_session_does_not_trust_an_error_after_a_lost_answer(relay: Relay, relayed: Client, tree: str) -> None:
    denied = refuse(ErrorDetail(reason="permission_denied"))
    with relayed.session() as session:
        relay.txns = [lose_answer, denied]
        assert session.txn(op.add(tree, "n", 1)).results[0].add.value == 1
        relay.txns = [lose_request, denied]
        with pytest.raises(NotCommitted):
            session.txn(op.add(tree, "n", 1))
        assert session.txn(op.add(tree, "n", 1)).results[0].add.value == 2


def test_a_late_copy_cannot_overturn_failed_guards(relay: Relay, relayed: Client, tree: str) -> None:
    late: list[Callable[[], bytes]] = []

    def delay(forward: Callable[[], bytes]) -> bytes:
        late.append(forward)
        raise Refusal

    with relayed.session() as session:
        relay.txns = [delay]
        assert not session.txn(op.add(tree, "n", 1), when=[guard.exists(tree, "go")]).guards_held
        relayed.put(tree, "go", "")
        with pytest.raises(grpc.RpcError, match="resolved as not committed"):
            late[0]()


@pytest.mark.parametrize(("first", "ran"), [(lose_answer, 1), (lose_request, 0), (BUSY, 0)])
def test_resolve_settles_an_unknown_outcome(
    relay: Relay, relayed: Client, tree: str, too_late: Step, first: Step, ran: int
) -> None:
    with relayed.session() as session:
        relay.txns = [first, too_late]
        with pytest.raises(OutcomeUnknown, match="resolve"):
            session.txn(op.add(tree, "n", 1))
        with pytest.raises(NotCommitted, match="unresolved"):
            session.txn(op.add(tree, "n", 1))
        assert (session.resolve() is not None) == ran
        assert session.txn(op.add(tree, "n", 1)).results[0].add.value == ran + 1


def test_resolve_works_after_the_block(relay: Relay, relayed: Client, tree: str, too_late: Step) -> None:
    relay.txns = [lose_answer, too_late]
    with pytest.raises(OutcomeUnknown), relayed.session() as session:
        session.txn(op.add(tree, "n", 1))
    assert session.resolve() is not None
    session.close()


def test_a_search_waits_for_a_distant_node_if_the_near_one_has_failed(
    relay: Relay, other_relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("calamus_client._nodes.PROBE_SECONDS", 60)

    def from_afar(forward: Callable[[], bytes]) -> bytes:
        time.sleep(2 * GRACE_SECONDS)
        return forward()

    other_relay.statuses = [from_afar]
    nodes = Nodes(Threads(), [relay.address, other_relay.address], None, None)
    try:
        assert finish(nodes.pick([relay.address], time.monotonic() + 60)) == other_relay.address
    finally:
        finish(nodes.close())


def test_a_session_that_the_cluster_has_dropped_runs_nothing(db: Client, tree: str) -> None:
    session = db.session()
    session.keep_alive()
    finish(close_session(db._inner._nodes, 60, session.id))
    with pytest.raises(OutcomeUnknown, match="no_such_session"):
        session.txn(op.add(tree, "n", 1))
    with pytest.raises(NotCommitted, match="open a new one"):
        session.txn(op.add(tree, "n", 1))
    assert count(db, tree) == 0


@pytest.mark.parametrize(("first", "ran"), [(lose_answer, 1), (BUSY, 0)])
def test_a_run_whose_next_copy_cannot_be_sent_is_unknown(
    relay: Relay, relayed: Client, db: Client, tree: str, first: Step, ran: int
) -> None:
    def then_refuse_the_search(forward: Callable[[], bytes]) -> bytes:
        relay.statuses = [refuse(ErrorDetail(reason="bad_certificate"))]
        return first(forward)

    relay.txns = [then_refuse_the_search]
    relay.resolves = [refuse(ErrorDetail(outcome=ErrorDetail.UNKNOWN, reason="no_such_session"))]
    with pytest.raises(OutcomeUnknown):
        relayed.run(lambda txn: txn.add(tree, "n", 1))
    assert count(db, tree) == ran
