"""Where reads go, and a stand-by that takes over."""

from pathlib import Path

import pytest
from cluster import Cluster, single_node

from calamus_client import Client, NotCommitted, op


def test_reads_are_spread_over_the_members(cluster: Cluster, tree: str) -> None:
    with Client(cluster.addresses["n1"], timeout=60, read_from="spread") as db:
        local = db.local(at_least=db.put(tree, "k", "v").position)
        scans = [local.scan(tree) for _ in range(3)]
        assert {scan.read_point.node for scan in scans} == set(cluster.addresses)
        assert [len(list(scan)) for scan in scans] == [1, 1, 1]


def test_the_client_follows_a_promoted_standby_and_never_returns(tmp_path: Path, tree: str) -> None:
    with single_node(tmp_path) as cluster:
        standby = cluster.add_standby()
        with Client(cluster.endpoints, timeout=60) as db:
            position = db.txn(op.add(tree, "n", 1)).position
            assert position
            cluster.command("get", tree, "n", "--endpoints", standby, "--local", "--at-least-txn", str(position.txn_id))
            cluster.testbed.call("freeze", name="n1")
            cluster.command("standby", "promote", "--to", standby, "--yes")
            assert db.scan(tree).read_point.node == "s1"
            assert db.txn(op.add(tree, "n", 1)).results[0].add.value == 2

            # The old leader has missed the promotion, and would still commit alone.
            cluster.testbed.kill("s1")
            cluster.testbed.call("thaw", name="n1")
            db._inner._timeout = 2
            with pytest.raises(NotCommitted, match="unreachable"):
                db.txn(op.get(tree, "n"))
