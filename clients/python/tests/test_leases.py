"""Leases and locks, beyond the conformance suite."""

import time
from collections.abc import Sequence

import pytest

from calamus_client import Client, Contender, LockTimeout, NotCommitted


def test_a_lease_is_described_and_listed_until_its_block_ends(db: Client, tree: str) -> None:
    with db.lease(600) as lease:
        db.put(tree, "k", "v", lease=lease.id)
        info = db.describe_lease(lease.id)
        assert info and (info.ttl, info.keys) == (600, [(tree, b"k")])
        assert lease.id in [listed.lease_id for listed in db.list_leases()]
        assert lease.wait_lost(0) is None
        assert lease.wait_lost(0, margin=600)
    assert db.describe_lease(lease.id) is None


def test_a_stalled_process_knows_from_the_clock_that_its_lease_is_lost(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with db.lease(600) as lease:
        clock = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: clock() + 595)
        loss = lease.wait_lost(0)
        assert loss and loss.reason == "lease_not_renewed"


@pytest.mark.parametrize("timeout", [0, 0.3])
def test_a_contender_gives_up_and_leaves_the_queue(db: Client, tree: str, timeout: float) -> None:
    ahead: list[Sequence[Contender]] = []
    with db.lock(tree, "l", ttl=600, timeout=0, description="zoë") as held:
        with pytest.raises(LockTimeout):
            db.lock(tree, "l", ttl=600, timeout=timeout, on_wait=ahead.append)
        assert ahead == [db.contenders(tree, "l")] == [[Contender(held.key, held.lease.id, held.fence, "zoë")]]
    assert db.contenders(tree, "l") == []


def test_a_leader_learns_that_its_key_is_gone(db: Client, tree: str) -> None:
    with db.election(tree, "e").campaign("a", ttl=600) as leadership:
        assert leadership.wait_lost(0.05) is None
        db.delete(tree, leadership.key)
        loss = leadership.wait_lost(60)
        assert loss and loss.reason == "lock_lost"
        with pytest.raises(NotCommitted, match="lock_lost"):
            leadership.proclaim("b")
