"""When the client asks the nodes for their term, and what it concludes. The tests move the clock themselves."""

from types import SimpleNamespace

import pytest

from calamus_client._lookout import ANSWER_SECONDS, NEWS_SECONDS, TERMS_PER_ERA, Lookout
from calamus_client.v1.cluster_pb2 import NodeStatus


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr("calamus_client._lookout.time", clock)
    return clock


@pytest.fixture
def lookout(clock: SimpleNamespace) -> Lookout:
    """It has known for a moment that "new" leads term 2."""
    lookout = Lookout()
    assert lookout.note_leader(NodeStatus(term=2, leader_address="new"))
    clock.now += 2 * NEWS_SECONDS
    return lookout


def verdict(lookout: Lookout, node: str) -> bool | None:
    def ask(node: str) -> None:
        lookout.open_question(node)

    return lookout.is_left_behind(node, ask)


def rounds(lookout: Lookout, clock: SimpleNamespace, milliseconds: int) -> int:
    taken = 0
    for _ in range(milliseconds):
        clock.now += 0.001
        taken += lookout.take_round()
    return taken


def test_rounds_are_quick_until_the_budget_is_spent_and_after_an_election(
    lookout: Lookout, clock: SimpleNamespace
) -> None:
    assert 38 <= rounds(lookout, clock, 800) <= 40
    rounds(lookout, clock, 1000)
    assert 39 <= rounds(lookout, clock, 10_000) <= 41
    assert lookout.note_leader(NodeStatus(term=3, leader_address="newer"))
    assert 38 <= rounds(lookout, clock, 800) <= 40


@pytest.mark.parametrize(("term", "is_left_behind"), [(1, True), (2, False), (None, False)])
def test_the_answer_of_the_called_node_decides(lookout: Lookout, term: int | None, is_left_behind: bool) -> None:
    assert verdict(lookout, "old") is None
    assert not lookout.open_question("old"), "calls share the open question"
    lookout.note_reply("old", term)
    assert verdict(lookout, "old") is is_left_behind


def test_an_answer_from_before_the_election_decides_nothing(lookout: Lookout, clock: SimpleNamespace) -> None:
    assert lookout.open_question("old")
    lookout.note_reply("old", 2)
    assert lookout.note_leader(NodeStatus(term=3, leader_address="newer"))
    clock.now += 2 * NEWS_SECONDS
    assert verdict(lookout, "old") is None


def test_a_far_node_may_be_silent_for_longer_and_the_leader_for_ever(lookout: Lookout, clock: SimpleNamespace) -> None:
    lookout.note_round_trip("far", 0.16)
    nodes = ["near", "far", "new"]
    assert [verdict(lookout, node) for node in nodes] == [None, None, False]
    clock.now += ANSWER_SECONDS + 0.16
    assert [verdict(lookout, node) for node in nodes] == [True, None, False]
    clock.now += 0.2
    assert [verdict(lookout, node) for node in nodes] == [True, True, False]


@pytest.mark.parametrize(
    ("known_era", "other_era", "still_votes", "is_rival"),
    [(1, 1, False, True), (1, 1, True, False), (2, 1, False, False), (0, 0, False, False)],
)
def test_elections_of_a_rival_promotion_are_news(
    lookout: Lookout, known_era: int, other_era: int, still_votes: bool, is_rival: bool
) -> None:
    known = known_era * TERMS_PER_ERA + 9
    lower = other_era * TERMS_PER_ERA + 1
    assert lookout.note_leader(NodeStatus(term=known, leader_address="loser"))
    loser = NodeStatus(term=known, voter=still_votes)
    winner = NodeStatus(term=lower, voter=True, leader_address="winner")
    lookout.allow_for_rival([loser, winner])
    assert lookout.note_leader(NodeStatus(term=lower + 1, leader_address="next")) == is_rival
