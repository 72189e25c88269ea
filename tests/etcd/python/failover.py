"""Patroni's failovers on three nodes. `tests/etcd/patroni` runs this.

Two threads for each PostgreSQL server ask it all the time whether it is a primary, and try to write. In the order of
time, the answers of primaries must form one run for each promotion that was due: two primaries at once would
alternate, and a needless promotion would show as a further timeline. Replication is synchronous, so every
acknowledged write must also be there in the end.
"""

import argparse
import contextlib
import itertools
import json
import os
import pwd
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psycopg2

from cluster import Cluster, Failure, common_arguments, expect, until
from processes import descendants, kill, workplace

# The shortest time to live of the leader key that Patroni accepts, in seconds.
TTL = 20
TIMELINE = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"


class Sighting(NamedTuple):
    """A server answered as a primary."""

    time: float
    server: str
    timeline: int
    written: int | None


class Server:
    """One Patroni with its PostgreSQL."""

    def __init__(self, name: str, folder: Path, packages: Path, driver: str, cluster: Cluster) -> None:
        api, address = cluster.testbed.address(), cluster.testbed.address()
        self.name, self.packages, self.port = name, packages, int(address.partition(":")[2])
        self.folder = folder / name
        self.folder.mkdir()
        self.process: subprocess.Popen[bytes] | None = None
        self.user = pwd.getpwnam("nobody") if os.getuid() == 0 else None
        if self.user:
            os.chown(self.folder, self.user.pw_uid, self.user.pw_gid)
        installed = list(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        expect(installed, "PostgreSQL is missing: apt-get install postgresql")
        config = {
            "scope": "trial",
            "name": name,
            driver: {"hosts": [node.address for node in cluster.nodes]},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {
                    "ttl": TTL,
                    "loop_wait": 2,
                    "retry_timeout": 9,
                    "synchronous_mode": True,
                    "postgresql": {"use_pg_rewind": True},
                },
                "initdb": ["data-checksums", "no-sync", {"auth": "trust"}, {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.folder / "data"),
                "bin_dir": str(max(installed, key=lambda path: float(path.parts[-3])).parent),
                "pgpass": str(self.folder / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "standby"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "basebackup": [{"checkpoint": "fast"}],
                # A killed server would leave shared memory in /dev/shm.
                "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
            },
        }
        # JSON is YAML too.
        (self.folder / "patroni.yml").write_text(json.dumps(config))

    def python(self, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env={"PATH": os.defpath, "HOME": str(self.folder), "PYTHONPATH": str(self.packages), "LANG": "C.UTF-8"},
                user=self.user.pw_uid if self.user else None,
                group=self.user.pw_gid if self.user else None,
                extra_groups=[] if self.user else None,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def start(self) -> None:
        self.process = self.python("-m", "patroni", "patroni.yml")

    def kill(self) -> None:
        """Ends Patroni and PostgreSQL at once, as the loss of their machine would."""
        assert self.process
        postmaster = int((self.folder / "data/postmaster.pid").read_text().split()[0])
        expect(postmaster in descendants(os.getpid()), f"the postmaster of {self.name} is gone")
        kill([self.process.pid, postmaster, *descendants(self.process.pid), *descendants(postmaster)])
        self.process = None

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(30)

    @contextlib.contextmanager
    def cursor(self) -> Iterator[psycopg2.extensions.cursor]:
        connection = psycopg2.connect(host="127.0.0.1", port=self.port, user="postgres", connect_timeout=5)
        with contextlib.closing(connection):
            connection.autocommit = True
            yield connection.cursor()

    def ask(self, query: str) -> list[tuple[Any, ...]]:
        """The rows of a query; none if the server is down or refuses it."""
        with contextlib.suppress(psycopg2.Error), self.cursor() as cursor:
            cursor.execute(query)
            return cursor.fetchall()
        return []


class Observer:
    """Samples the servers, and writes to both, until the end of `with`."""

    def __init__(self, servers: list[Server]) -> None:
        self.sightings: list[Sighting] = []
        self.refusals = 0
        self.numbers = itertools.count()
        self.done = threading.Event()
        self.threads = [
            threading.Thread(target=self.repeat, args=(server, probe), daemon=True)
            for server in servers
            for probe in (self.sample, self.write)
        ]

    def __enter__(self) -> "Observer":
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join(10)

    def repeat(self, server: Server, probe: Callable[[Server, psycopg2.extensions.cursor], None]) -> None:
        while not self.done.wait(0.05):
            with contextlib.suppress(psycopg2.Error), server.cursor() as cursor:
                while not self.done.wait(0.05):
                    probe(server, cursor)

    def sample(self, server: Server, cursor: psycopg2.extensions.cursor) -> None:
        cursor.execute(f"select {TIMELINE} where not pg_is_in_recovery()")
        for (timeline,) in cursor.fetchall():
            self.sightings.append(Sighting(time.monotonic(), server.name, timeline, None))

    def write(self, server: Server, cursor: psycopg2.extensions.cursor) -> None:
        number = next(self.numbers)
        try:
            cursor.execute(f"insert into writes values ({number}) returning {TIMELINE}")
        except psycopg2.errors.ReadOnlySqlTransaction:
            self.refusals += 1
            return
        self.sightings.append(Sighting(time.monotonic(), server.name, cursor.fetchall()[0][0], number))

    def primaries(self) -> list[tuple[str, int]]:
        """Each run of sightings of one server on one timeline."""
        seen = sorted(self.sightings, key=lambda each: each.time)
        return [run for run, _ in itertools.groupby((each.server, each.timeline) for each in seen)]

    def writes(self, since: float, server: Server) -> list[float]:
        """When a server acknowledged writes."""
        return [s.time for s in self.sightings if s.written is not None and s.server == server.name and s.time > since]


class Trial:
    def __init__(self, cluster: Cluster, primary: Server, standby: Server) -> None:
        self.cluster, self.primary, self.standby = cluster, primary, standby
        self.observer = Observer([primary, standby])
        self.due = [(primary.name, 1)]

    def await_standby(self) -> None:
        query = "select 1 from pg_stat_replication where sync_state = 'sync' and state = 'streaming'"
        until(f"{self.standby.name} to be a synchronous standby", lambda: self.primary.ask(query), 180)
        # Patroni promotes only a standby that it has recorded as synchronous, which it does in its next round.
        time.sleep(5)

    def check(self) -> None:
        seen = self.observer.primaries()
        expect(seen == self.due, f"the primaries and their timelines were {seen[:12]}, and should be {self.due}")

    def await_promotion(self, since: float) -> str:
        self.primary, self.standby = self.standby, self.primary
        self.due.append((self.primary.name, len(self.due) + 1))
        first = until("a write to a new primary", lambda: self.observer.writes(since, self.primary), 4 * TTL)[0]
        return f"{self.primary.name} took writes after {first - since:.1f} s"

    def kill_primary(self) -> str:
        since = time.monotonic()
        self.primary.kill()
        result = self.await_promotion(since)
        self.standby.start()
        return result

    def kill_leader(self) -> str:
        leader = self.cluster.leader()
        since = time.monotonic()
        leader.kill()
        self.cluster.leader()
        elected = time.monotonic() - since
        # Long enough for the leader key to expire, if Patroni could not renew it.
        time.sleep(1.5 * TTL)
        times = [since, *self.observer.writes(since, self.primary), time.monotonic()]
        pause = max(later - earlier for earlier, later in itertools.pairwise(times))
        expect(pause < 5, f"{self.primary.name} took no writes for {pause:.1f} s")
        leader.start()
        return f"another node led after {elected:.1f} s; {self.primary.name} stayed, longest pause {pause:.1f} s"

    def kill_both(self) -> str:
        leader = self.cluster.leader()
        leader.kill()
        result = self.kill_primary()
        leader.start()
        return result

    def switch_over(self) -> str:
        since = time.monotonic()
        patronictl = ["-c", "from patroni.ctl import ctl; ctl()", "--config-file", "patroni.yml"]
        command = [*patronictl, "switchover", "--force", "--candidate", self.standby.name]
        expect(self.primary.python(*command).wait(60) == 0, "patronictl switchover failed")
        return self.await_promotion(since)

    def run(self) -> None:
        self.primary.start()
        until("the first primary", lambda: self.primary.ask("select 1 where not pg_is_in_recovery()"), 120)
        with self.primary.cursor() as cursor:
            cursor.execute("create table writes (number int primary key)")
        self.standby.start()
        self.await_standby()
        with self.observer:
            until("the first write", lambda: self.observer.writes(0, self.primary))
            for title, step in (
                ("primary killed", self.kill_primary),
                ("leader killed", self.kill_leader),
                ("both killed", self.kill_both),
                ("switchover", self.switch_over),
            ):
                result = step()
                self.cluster.settle()
                self.await_standby()
                self.check()
                print(f"  {title}: {result}", flush=True)
        self.check()
        written = {each.written for each in self.observer.sightings if each.written is not None}
        lost = written - {number for (number,) in self.primary.ask("select number from writes")}
        expect(not lost, f"{len(lost)} acknowledged writes are lost")
        print(
            f"  never two primaries in {len(self.observer.sightings)} sightings; {len(written)} writes taken, "
            f"none lost; {self.observer.refusals} refused by a standby"
        )


def reap_postmasters() -> None:
    """Postmasters become children of this process. Patroni takes a dead one for alive until it is reaped."""
    while True:
        for pid in descendants(os.getpid()):
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == "postgres\n":
                    os.waitpid(pid, os.WNOHANG)
        time.sleep(0.5)


def run(options: argparse.Namespace, driver: str) -> bool:
    print(f"Patroni's driver {driver} on {'etcd' if options.real_etcd else 'Calamus'}", flush=True)
    with workplace(options.keep) as folder:
        # The user that runs Patroni may have no way into the cache.
        folder.chmod(0o755)
        os.umask(0o022)
        packages = shutil.copytree(options.packages, folder / "packages")
        try:
            with Cluster(options, folder, v2=driver == "etcd") as cluster:
                servers = [Server(name, folder, packages, driver, cluster) for name in ("pg1", "pg2")]
                try:
                    Trial(cluster, *servers).run()
                finally:
                    for server in servers:
                        server.stop()
        except Failure as failure:
            for log in sorted(folder.glob("pg*/log")):
                print(f"--- the end of the log of {log.parent.name}\n{log.read_text()[-4000:]}")
            print(f"  FAILED: {failure}")
            return False
    return True


def main() -> int:
    parser = common_arguments("tests/etcd/patroni")
    parser.add_argument("--driver", choices=("etcd3", "etcd"), help="only this one of Patroni's drivers")
    parser.add_argument("--packages", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    threading.Thread(target=reap_postmasters, daemon=True).start()
    results = [run(options, driver) for driver in ([options.driver] if options.driver else ["etcd3", "etcd"])]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
