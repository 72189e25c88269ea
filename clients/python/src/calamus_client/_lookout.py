"""Notices that the cluster has gone on without a node that is frozen, cut off or deaf.

While calls wait, the client asks all nodes for their term. Time alone never ends a wait. It ends only if another node
leads in a later term, and the called node is silent or does not know of that term.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from .v1.cluster_pb2 import NodeStatus

# How long a call runs before the client looks for a new leader. The nodes need longer than this to replace one.
LOOK_AFTER_SECONDS = 0.15
# The time between two rounds of questions while the budget lasts, and once it is spent.
QUICK_ROUND_SECONDS, SLOW_ROUND_SECONDS = 0.02, 0.25
# The budget of quick rounds. The time of a slow round earns one back, and an election restores all.
QUICK_ROUNDS = 40
# A node that works knows of a term this soon after the client knows its leader.
NEWS_SECONDS = 0.02
# A node that works reports its status within this time and two round trips.
ANSWER_SECONDS = 0.15
# The time limit of a question.
QUESTION_SECONDS = 1.0
# A forced promotion of a stand-by begins a new era.
TERMS_PER_ERA = 1_000_000_000


@dataclass
class _Asked:
    """The questions to one node. It has at most one open question."""

    open_since: float | None = None
    # When the last question that has ended was asked, and the node's term, or None if the question failed.
    asked_at: float = -math.inf
    term: int | None = None
    # The fastest status call so far. It measures the link, and not a stall of the node.
    round_trip: float | None = None


class Lookout:
    """The questions that all calls of a client share. It may be used from any thread, and waits for no answer."""

    def __init__(self) -> None:
        # The newest term that is known to have a leader, that leader, and when the client heard of it.
        self.term, self._leader, self._heard_at = 0, "", -math.inf
        self._nodes: dict[str, _Asked] = {}
        self._last_round = -math.inf
        # The time that it takes, from the last round, to earn back all spent rounds.
        self._debt = 0.0
        self._lock = threading.Lock()

    def note_leader(self, status: NodeStatus) -> bool:
        """Records the leader that a node names. Returns whether its term is news."""
        with self._lock:
            if not status.leader_address or status.term <= self.term:
                return False
            self.term, self._leader, self._heard_at = status.term, status.leader_address, time.monotonic()
            self._debt = 0.0
            return True

    def allow_for_rival(self, statuses: Iterable[NodeStatus]) -> None:
        """Gives up a term that no voter in a search has.

        Two promotions that know nothing of each other begin the same era, and the winner may have the lower term.
        """
        voters = [status for status in statuses if status.voter]
        newest = max(voters, key=lambda status: status.term, default=None)
        if newest is None or not newest.leader_address:
            return
        with self._lock:
            era_start = self.term - self.term % TERMS_PER_ERA
            if 0 < era_start <= newest.term < self.term:
                self.term, self._leader, self._heard_at = newest.term, newest.leader_address, time.monotonic()

    def note_round_trip(self, node: str, seconds: float) -> None:
        with self._lock:
            asked = self._asked(node)
            asked.round_trip = seconds if asked.round_trip is None else min(asked.round_trip, seconds)

    def note_reply(self, node: str, term: int | None) -> None:
        """Ends the node's open question. `term` is None if it failed."""
        with self._lock:
            asked = self._asked(node)
            assert asked.open_since is not None
            asked.asked_at, asked.term, asked.open_since = asked.open_since, term, None

    def take_round(self) -> bool:
        """Spends a round of questions, if one is due."""
        with self._lock:
            now = time.monotonic()
            overdrawn = self._debt - QUICK_ROUNDS * SLOW_ROUND_SECONDS
            if now < self._last_round + max(overdrawn, QUICK_ROUND_SECONDS):
                return False
            self._debt = max(self._debt - (now - self._last_round), 0.0) + SLOW_ROUND_SECONDS
            self._last_round = now
            return True

    def open_question(self, node: str) -> bool:
        """Returns False if the node has an open question. Otherwise the caller asks, and calls `note_reply`."""
        with self._lock:
            asked = self._asked(node)
            if asked.open_since is not None:
                return False
            asked.open_since = time.monotonic()
            return True

    def is_left_behind(self, node: str, ask: Callable[[str], None]) -> bool | None:
        """Whether the newest election has left the node behind. None if that is not known yet."""
        with self._lock:
            now, asked = time.monotonic(), self._asked(node)
            knows_by = self._heard_at + NEWS_SECONDS
            if node == self._leader or (asked.term or 0) >= self.term:
                return False
            if now < knows_by:
                return None
            limit = ANSWER_SECONDS + 2 * (asked.round_trip or 0.0)
            if asked.open_since is not None and now - asked.open_since >= limit:
                return True
            if asked.asked_at >= max(knows_by, now - QUESTION_SECONDS):
                # A node that refuses the question may still be finishing its earlier calls.
                return asked.term is not None
        ask(node)
        return None

    def _asked(self, node: str) -> _Asked:
        return self._nodes.setdefault(node, _Asked())
