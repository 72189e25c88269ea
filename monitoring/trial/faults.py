"""The faults, each with the alerts that it must raise. It may raise no other."""

import json
import os
import resource
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from rig import MONITORING, Rig, fetch, wait_for

# A fault is a generator. It yields whenever the alerts may be read, and continues if some are still missing.
Fault = Callable[[Rig], Iterator[None]]


def drill(scenario: str, hold: int = 12, rounds: int = 1, database: str = "default") -> Fault:
    def run(rig: Rig) -> Iterator[None]:
        flags = ["--targets", str(rig.targets), "--hold", str(hold), "--count", str(rounds), "--rate", "200"]
        rig.calamus("drill", "--scenario", scenario, "--database", database, *flags)
        yield

    return run


def lasting(begin: Callable[[Rig], object]) -> Fault:
    def run(rig: Rig) -> Iterator[None]:
        begin(rig)
        while True:
            yield

    return run


def call(address: str, method: str, message: bytes = b"") -> None:
    body, headers = b"\0" + len(message).to_bytes(4) + message, {"content-type": "application/grpc-web"}
    fetch(urllib.request.Request(f"http://{address}/calamus.v1.{method}", body, headers)).read()


def load(rig: Rig, address: str, documents: int, batch: int, database: str = "default") -> None:
    lines = (json.dumps({"id": number, "text": os.urandom(5000).hex()}) for number in range(documents))
    (rig.home / "documents").write_text("\n".join(lines))
    place = ["--database", database, "--endpoints", address]
    rig.calamus("load", "documents", "--tree", "t", "--key", "id", "--batch", str(batch), *place)


def damage(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"damage")


def configure(rig: Rig, url: str, schedule: str) -> None:
    (rig.home / "node.toml").write_text(f'[backup.targets.cold]\nurl = "{rig.home / url}"\n{schedule}')


def with_backups(rig: Rig, url: str, schedule: str) -> str:
    configure(rig, url, schedule)
    return rig.node("--config", "node.toml")


def shifted_clock(rig: Rig, seconds: int) -> dict[str, str]:
    """The variables for a process whose clock is wrong by so much."""
    library, source = rig.home / "clock.so", MONITORING.parent / "server/tests/binary/shift_clock.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    (rig.home / "shift").symlink_to(str(seconds))
    return {"LD_PRELOAD": str(library), "CLOCK_SHIFT": str(rig.home / "shift")}


def with_tls(rig: Rig, days: int) -> str:
    """Starts a node whose certificate of one year has so many days left."""
    command = [rig.binary, "pki", "init", "certs", "--node", "n1=127.0.0.1", "--days", "365"]
    in_the_past = shifted_clock(rig, (days - 365) * 86_400)
    subprocess.run(command, cwd=rig.home, env=in_the_past, check=True, capture_output=True)
    return rig.node("--certs", "certs/n1")


def all_disks_slow(rig: Rig) -> Iterator[None]:
    address = rig.node(env={"CALAMUS_DISK_CONTROL": "faults"})
    (rig.home / "faults").write_text("sync_delay_ms 300\n")
    while True:
        rig.calamus("put", "t", "k", str(time.time()), "--endpoints", address)
        yield


def slow_seeding(rig: Rig) -> None:
    address = rig.node("--checkpoint-mib", "8", "--retention-mib", "0", "--seed-mib-s", "1")
    load(rig, address, 15_000, 100)
    wait_for("the journal is purged", lambda: rig.query('calamus_log_index{position="purged"} > 0'))
    rig.node("--join", address, name="n2")


def calls_without_tls(rig: Rig) -> Iterator[None]:
    address = with_tls(rig, 365)
    while True:
        call(address, "Kv/Get")
        yield


def flipped_byte(rig: Rig) -> None:
    load(rig, rig.node("--checkpoint-mib", "1", "--scrub-pass-s", "1"), 300, 10)
    wait_for("a checkpoint", lambda: rig.query("calamus_checkpoints_total > 0"))
    damage(rig.home / "n1/g1/data", 20 * 8192 + 4000)


def unwritable_target(rig: Rig) -> None:
    with_backups(rig, "targets.json/backups", 'full_every = "3s"')


def damaged_backup(rig: Rig) -> None:
    damage_backup_of(rig, with_backups(rig, "b", ""), "default")


def damage_backup_of(rig: Rig, address: str, database: str) -> None:
    load(rig, address, 100, 10, database)
    for _ in range(2):
        rig.calamus("backup", "full", "--target", "cold", "--node", address, "--database", database)
    damage(max((rig.home / "b").rglob("part-000001")), 1000)
    configure(rig, "b", 'incremental_every = "1day"\nkeep_chains = 1\ntest_every = "1day"')
    os.kill(int((rig.home / "n1/pid").read_text()), signal.SIGHUP)


def stalled_watcher(rig: Rig) -> None:
    address = rig.node()
    rig.testbed.start("watcher", rig.binary, "watch", "t", "--endpoints", address)
    wait_for("the watch begins", lambda: rig.query("calamus_watchers == 1"))
    rig.testbed.call("freeze", name="watcher")
    load(rig, address, 5000, 1)


def many_connections(rig: Rig) -> None:
    host, port = rig.node(files=4096).split(":")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for _ in range(3200):
        connection = rig.stack.enter_context(socket.create_connection((host, int(port))))
        connection.sendall(b"GET /livez HTTP/1.1\r\nHost: n1\r\n\r\n")


def wrong_clock(rig: Rig) -> None:
    rig.node(env=shifted_clock(rig, 60))


def healthy_replicas(rig: Rig) -> None:
    address = with_shop(rig)
    rig.node("--replica-of", address, name="r1")
    rig.node("--replica-of", address, "--delay", "1h", name="r2")
    rig.node("--replica-of", address, "--standby", name="s1")
    wait_for("all follow", lambda: rig.query("calamus_relay_replicas == 3"))
    rig.unscraped_node("r3", "--replica-of", address, "--replica-database", "shop")
    wait_for("r3 and the stand-by follow shop", lambda: rig.query("calamus_database_replicas == 2"))


def revoked_replica(rig: Rig) -> None:
    address = rig.node()
    rig.node("--replica-of", address, name="r1")
    wait_for("the replica follows", lambda: rig.query("calamus_relay_replicas == 1"))
    rig.calamus("replica", "revoke", "r1", "--endpoints", address)


def killed_standby(rig: Rig) -> None:
    rig.unscraped_node("s1", "--replica-of", rig.node(), "--standby")
    wait_for("the stand-by is recorded", lambda: rig.query("calamus_standbys == 1"))
    rig.testbed.kill("s1")


def standby_without_database(rig: Rig) -> None:
    address = rig.node("--database-idle-s", "600")
    rig.node("--replica-of", address, "--standby", name="s1")
    wait_for("the stand-by is recorded", lambda: rig.query("calamus_standbys == 1"))
    (rig.home / "s1/databases").write_text("a file in place of the folder")
    rig.calamus("database", "create", "shop", "--endpoints", address)
    rig.calamus("put", "t", "k", "v", "--database", "shop", "--endpoints", address)


def forced_promotion(rig: Rig) -> None:
    address = rig.unscraped_node("n1", "--bootstrap")
    standby = rig.unscraped_node("s1", "--replica-of", address, "--standby")
    rig.testbed.kill("n1")
    rig.calamus("standby", "promote", "--to", standby, "--yes")
    rig.scrape(standby)


def broken_copy(rig: Rig) -> None:
    address = rig.unscraped_node("n1", "--bootstrap", "--database-idle-s", "1")
    rig.calamus("database", "create", "shop", "--endpoints", address)
    closed = b'calamus_database_open{database="shop"} 0'
    wait_for("the database closes", lambda: closed in fetch(f"http://{address}/metrics").read())
    next((rig.home / "n1/databases").glob("*/node.meta")).write_text("damage")
    rig.testbed.start("put", rig.binary, "put", "t", "k", "v", "--database", "shop", "--endpoints", address)
    # While the copy opens, it has a series that vanishes again.
    broken = b'calamus_database_problem{database="shop"} 1'
    wait_for("the opening fails", lambda: broken in fetch(f"http://{address}/metrics").read())
    rig.scrape(address)


def dropped_without_node(rig: Rig) -> None:
    address = rig.unscraped_node("n1", "--bootstrap")
    second = rig.unscraped_node("n2", "--join", address)
    rig.unscraped_node("n3", "--join", address)
    rig.calamus("cluster", "wait", "--voters", "3", "--endpoints", address)
    rig.calamus("database", "create", "shop", "--endpoints", address)
    rig.calamus("database", "drop", "shop", "--yes", "--endpoints", address)
    rig.testbed.kill("n3")
    # The series with the database's name end with the drop.
    for node in (address, second):
        wait_for("the name is gone", partial(lacks_series, node, b'database="shop"'))
        rig.scrape(node)


def lacks_series(address: str, label: bytes) -> bool:
    return label not in fetch(f"http://{address}/metrics").read()


def database_without_quorum(rig: Rig) -> Iterator[None]:
    address = rig.node()
    rig.node("--join", address, name="n2")
    rig.unscraped_node("n3", "--join", address)
    rig.calamus("cluster", "wait", "--voters", "3", "--endpoints", address)
    rig.calamus("database", "create", "shop", "--nodes", "n1,n3", "--endpoints", address)
    rig.testbed.kill("n3")
    put = ["put", "t", "k", "v", "--database", "shop", "--timeout", "1", "--endpoints", address]
    while True:
        rig.succeeds(*put)
        yield


def full_database(rig: Rig) -> None:
    address = rig.node()
    rig.calamus("database", "create", "shop", "--max-mib", "1", "--endpoints", address)
    for number in range(100):
        put = ["put", "t", str(number), "v" * 50_000, "--database", "shop", "--endpoints", address]
        if not rig.succeeds(*put):
            break


def with_shop(rig: Rig, *flags: str, env: dict[str, str] | None = None) -> str:
    """Starts a node with the database `shop`. It stays open, so that none of its series vanishes."""
    address = rig.node("--database-idle-s", "600", *flags, env=env)
    rig.calamus("database", "create", "shop", "--endpoints", address)
    rig.calamus("put", "t", "k", "v", "--database", "shop", "--endpoints", address)
    return address


def shop_has(address: str, metric: str) -> bool:
    """Whether a series on the database's own page is above zero."""
    page = fetch(f"http://{address}/databases/shop/metrics").read().decode()
    return any(line.startswith(metric) and float(line.split()[-1]) > 0 for line in page.splitlines())


def slow_database(rig: Rig) -> Iterator[None]:
    address = with_shop(rig, env={"CALAMUS_DISK_CONTROL": "faults"})
    (rig.home / "faults").write_text("sync_delay_ms 300\n")
    while True:
        rig.calamus("put", "t", "k", str(time.time()), "--database", "shop", "--endpoints", address)
        yield


def stalled_database_watcher(rig: Rig) -> None:
    address = with_shop(rig)
    rig.testbed.start("watcher", rig.binary, "watch", "t", "--database", "shop", "--endpoints", address)
    wait_for("the watch begins", lambda: rig.query("calamus_database_watchers == 1"))
    rig.testbed.call("freeze", name="watcher")
    load(rig, address, 5000, 1, "shop")


def frozen_database(rig: Rig) -> None:
    call(f"{with_shop(rig)}/databases/shop", "Cluster/Freeze", b"\x08\x01")


def slow_copy(rig: Rig) -> None:
    address = with_shop(rig, "--checkpoint-mib", "8", "--retention-mib", "0", "--seed-mib-s", "1")
    load(rig, address, 15_000, 100, "shop")
    wait_for("the journal is purged", lambda: shop_has(address, 'calamus_log_index{position="purged"}'))
    rig.unscraped_node("n2", "--join", address, probe="livez")


def damaged_copy(rig: Rig) -> None:
    address = with_shop(rig, "--checkpoint-mib", "1", "--scrub-pass-s", "1")
    load(rig, address, 300, 10, "shop")
    wait_for("a checkpoint", lambda: shop_has(address, "calamus_checkpoints_total"))
    damage(next((rig.home / "n1/databases").glob("*/g1/data")), 20 * 8192 + 4000)


def unsaved_database(rig: Rig) -> None:
    configure(rig, "b", 'full_every = "5s"')
    (rig.home / "b").mkdir()
    (rig.home / "b/databases").write_text("no folder")
    with_shop(rig, "--config", "node.toml")


def lost_backups(rig: Rig) -> None:
    configure(rig, "b", 'full_every = "1day"\nincremental_every = "10s"')
    with_shop(rig, "--config", "node.toml")
    listing = ["backup", "list", "--at", str(rig.home / "b"), "--database", "shop"]
    wait_for("shop has a backup", lambda: rig.succeeds(*listing))
    wait_for("the node has seen it", lambda: rig.query('calamus_database_health{database="shop"} == 0'))
    folder = next((rig.home / "b/databases").iterdir())
    folder.rename(rig.home / "gone")
    folder.symlink_to(rig.home / "nowhere/folder")


def damaged_database_backup(rig: Rig) -> None:
    configure(rig, "b", "")
    damage_backup_of(rig, with_shop(rig, "--config", "node.toml"), "shop")


FAULTS: dict[str, tuple[Fault, str]] = {
    "kill-follower": (drill("kill-follower", hold=7), "NodeDown"),
    "kill-leader": (drill("kill-leader", hold=7), "NodeDown"),
    "kill-all": (drill("kill-all", hold=7), "NodeDown NoQuorum"),
    "freeze-leader": (drill("freeze-leader", hold=7), "NodeDown"),
    "cut-leader": (drill("cut-leader"), "NodeNotReady"),
    "cut-follower": (drill("cut-follower"), "NodeNotReady"),
    "slow-disk": (drill("slow-disk"), "SlowDisk"),
    "hung-disk": (drill("hung-disk"), "DiskFailed"),
    # The full node refuses the leader's entries.
    "full-disk": (drill("full-disk"), "DiskFull CallsRefused"),
    "rolling-restart": (drill("rolling-restart", hold=7), ""),
    "transfer": (drill("transfer", hold=7, rounds=8), "FrequentElections"),
    "all-disks-slow": (all_disks_slow, "SlowDisk SlowWrites"),
    "slow-seeding": (lasting(slow_seeding), "FollowerLagging NodeNotReady"),
    "frozen": (lasting(lambda rig: call(rig.node(), "Cluster/Freeze", b"\x08\x01")), "WritesFrozen"),
    "calls-without-tls": (calls_without_tls, "CallsRefused"),
    "little-space": (lasting(lambda rig: rig.node(env={"CALAMUS_DISK_SPACE_LIMIT": str(2 << 30)})), "DiskFilling"),
    "flipped-byte": (lasting(flipped_byte), "Damage"),
    "unwritable-target": (lasting(unwritable_target), "BackupFailing BackupTooOld BackupLocationUnusable"),
    "lost-backups": (lasting(lost_backups), "BackupMissing BackupGap DatabaseBackupFailing"),
    "no-place-to-test": (
        lasting(lambda rig: with_backups(rig, "b", 'full_every = "1day"\ntest_every = "1day"\ntest_dir = "/proc"')),
        "RestoreTestFailed",
    ),
    "damaged-backup": (lasting(damaged_backup), "RestoreTestFailed BackupsNotExpiring BackupGap"),
    "old-certificate": (lasting(lambda rig: with_tls(rig, 5)), "CertificateExpiring"),
    "stalled-watcher": (lasting(stalled_watcher), "WatcherLagging"),
    "many-connections": (lasting(many_connections), "OpenFilesNearLimit"),
    "wrong-clock": (lasting(wrong_clock), "ClockWrong"),
    "healthy-replicas": (lasting(healthy_replicas), ""),
    "revoked-replica": (lasting(revoked_replica), "ReplicaLagging"),
    "killed-standby": (lasting(killed_standby), "StandbyMissing"),
    "standby-behind": (lasting(standby_without_database), "StandbyDatabasesBehind"),
    "forced-promotion": (lasting(forced_promotion), "OldMemberNotFenced"),
    "broken-copy": (lasting(broken_copy), "DatabaseCopyBroken DatabaseNoQuorum"),
    "database-no-quorum": (database_without_quorum, "DatabaseWithoutLeader DatabaseNoQuorum"),
    "dropped-lacks-copy": (lasting(dropped_without_node), "DatabaseUnhealthy"),
    "full-database": (lasting(full_database), "DatabaseNearQuota"),
    "database-hung-disk": (drill("hung-disk", database="shop"), "DatabaseDiskHangs"),
    "database-transfer": (drill("transfer", hold=7, rounds=8, database="shop"), "DatabaseFrequentElections"),
    "slow-database": (slow_database, "SlowDisk DatabaseSlowWrites"),
    "database-watcher": (lasting(stalled_database_watcher), "WatcherLagging"),
    "frozen-database": (lasting(frozen_database), "DatabaseWritesFrozen"),
    "slow-copy": (lasting(slow_copy), "DatabaseLagging"),
    "damaged-copy": (lasting(damaged_copy), "DatabaseDamage"),
    "unsaved-database": (lasting(unsaved_database), "DatabaseBackupFailing DatabaseBackupTooOld"),
    "database-bad-backup": (
        lasting(damaged_database_backup),
        "DatabaseRestoreTestFailed DatabaseBackupsNotExpiring BackupGap",
    ),
}
