"""etcd's alerts against three nodes that serve its API: first their disks are slow, then they are lost one by one."""

import os
import urllib.request
from collections.abc import Callable
from pathlib import Path

from rig import Rig, fetch, wait_for

RULES_FILE = Path(os.environ.get("ETCD_RULES") or Path(__file__).with_name("etcd-conditions.yml"))
# These nodes have three times as many series. On a busy machine, their scrapes need more time, and a rate must outlast
# a few that fail.
SCRAPE_INTERVAL = "2s"
RULES = RULES_FILE.read_text().replace("[5m]", "[20m]")

# etcd's rules select the jobs whose name contains "etcd".
JOB = {"job_name": "calamus-etcd", "scrape_interval": SCRAPE_INTERVAL}

SLOW_DISKS = {"etcdHighFsyncDurations", "etcdHighCommitDurations", "etcdGRPCRequestsSlow"}
LOST_MEMBER = {"etcdMembersDown"}
LOST_LEADER = {"etcdNoLeader", "etcdInsufficientMembers"}
ALERTS = SLOW_DISKS | LOST_MEMBER | LOST_LEADER


def put(address: str) -> None:
    fetch(urllib.request.Request(f"http://{address}/v3/kv/put", b'{"key": "aw==", "value": "dg=="}')).read()


def start_cluster(rig: Rig) -> str:
    """Returns the address of n1."""
    # The slow syncs must cause no election.
    flags = ["--etcd", "--election-timeout-ms", "2000"]
    env = {"CALAMUS_DISK_CONTROL": "faults"}
    address = rig.node(*flags, env=env)
    rig.node(*flags, "--join", address, name="n2", env=env)
    rig.node(*flags, "--join", address, name="n3", env=env)
    rig.calamus("cluster", "wait", "--voters", "3", "--ready", "--endpoints", address)
    return address


def expect(rig: Rig, alerts: set[str], begin: Callable[[], object], meanwhile: Callable[[], object]) -> list[str]:
    """Begins a fault, and waits for its alerts. Returns what is wrong."""
    # A busy machine may raise one of them for a moment.
    wait_for(f"none of {alerts} fires before its fault", lambda: not alerts & rig.firing())
    begin()

    def all_fire() -> bool:
        meanwhile()
        return alerts <= rig.firing()

    try:
        wait_for("the alerts fire", all_fire)
    except TimeoutError:
        return [f"{alert} did not fire" for alert in alerts - rig.firing()]
    return []


def try_alerts(rig: Rig) -> list[str]:
    """Returns what is wrong."""
    address = start_cluster(rig)
    disk_faults = rig.home / "faults"

    def write() -> None:
        put(address)

    def lose_member() -> None:
        disk_faults.write_text("sync_delay_ms 0\n")
        rig.testbed.kill("n3")

    wait_for("all have a leader", lambda: rig.query("sum(etcd_server_has_leader) == 3"))
    wrong = expect(rig, SLOW_DISKS, lambda: disk_faults.write_text("sync_delay_ms 600\n"), write)
    wrong += expect(rig, LOST_MEMBER, lose_member, write)
    # The failed scrapes alone raise that alert. It must also have its other input.
    failing_peers = "count(rate(etcd_network_peer_sent_failures_total[20s]) > 0.1) == 2"
    wait_for("both others fail to reach n3", lambda: rig.query(failing_peers))
    wrong += expect(rig, LOST_LEADER, lambda: rig.testbed.kill("n2"), lambda: None)
    return wrong
