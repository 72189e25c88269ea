"""Starts nodes of Calamus or of a real etcd on free ports, and ends every process that a test has started."""

import argparse
import contextlib
import ctypes
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

T = TypeVar("T")
PR_SET_CHILD_SUBREAPER = 36
given_ports: set[int] = set()


class Failure(Exception):
    """A check did not hold."""


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failure(otherwise)


def until(what: str, probe: Callable[[], T | None], seconds: float = 30) -> T:
    """The first true result of `probe`. A probe that cannot connect is tried again."""
    end, last = time.monotonic() + seconds, ""
    while time.monotonic() < end:
        try:
            if result := probe():
                return result
        except OSError as error:
            last = f" ({error})"
        time.sleep(0.1)
    raise Failure(f"waited {seconds:.0f} s for {what}{last}")


def free_port() -> int:
    """A port below those of outgoing connections, so that it stays free while its server is down."""
    while True:
        port = random.randrange(20000, 32000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in given_ports:
                given_ports.add(port)
                return port


def descendants(parent: int) -> list[int]:
    """The processes below one of ours, parents first."""
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError, IndexError):
            children.setdefault(int(stat.read_text().rpartition(")")[2].split()[1]), []).append(int(stat.parent.name))
    found = [parent]
    for pid in found:
        found.extend(children.get(pid, []))
    return found[1:]


def kill(pids: Sequence[int]) -> None:
    """Kills processes of ours, given parents first, and waits for their end."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for pid in pids:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)


@contextlib.contextmanager
def workplace(keep: bool) -> Iterator[Path]:
    """A temporary folder. When it goes, all processes below this one end, also those that left their parents."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))
    # The caller's settings could send a client to another server.
    for name in list(os.environ):
        if name.startswith(("CALAMUS_", "ETCD", "PATRONI", "PG")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    folder = Path(tempfile.mkdtemp(prefix="calamus-etcd-"))
    try:
        yield folder
    finally:
        while left := descendants(os.getpid()):
            kill(left)
        if keep:
            print(f"data and logs are in {folder}")
        else:
            shutil.rmtree(folder)


def common_arguments(name: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(name)
    parser.add_argument("binary", type=Path, help="the program calamus")
    parser.add_argument("--real-etcd", type=Path, metavar="PATH", help="test this etcd instead, for comparison")
    parser.add_argument("--keep", action="store_true", help="keep data and logs")
    return parser


@dataclass
class Node:
    name: str
    address: str
    peer_url: str
    log: Path
    command: list[str]
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def expect_alive(self) -> None:
        if self.process and self.process.poll() is not None:
            raise Failure(f"{self.name} exited with {self.process.returncode}:\n{self.log.read_text()[-2000:]}")


class Cluster:
    """Nodes that serve etcd's API from `with` to its end."""

    def __init__(
        self,
        options: argparse.Namespace,
        parent: Path,
        names: Sequence[str] = ("n1", "n2", "n3"),
        *,
        tls: bool = False,
        v2: bool = False,
        token_seconds: int | None = None,
    ) -> None:
        self.calamus = str(options.binary.resolve())
        self.etcd = str(options.real_etcd.resolve()) if options.real_etcd else None
        self.folder = Path(tempfile.mkdtemp(prefix="cluster-", dir=parent))
        self.keep: bool = options.keep
        self.certs = self.folder / "certs" if tls else None
        self.scheme = "https" if tls else "http"
        self.flags = ["--enable-v2" if self.etcd else "--etcd-v2"] if v2 else []
        if token_seconds:
            self.flags += ["--auth-token-ttl" if self.etcd else "--token-s", str(token_seconds)]
        self.nodes = [self.new_node(name) for name in names]

    def new_node(self, name: str) -> Node:
        address = f"127.0.0.1:{free_port()}"
        peer_url = f"http://127.0.0.1:{free_port()}" if self.etcd else f"{self.scheme}://{address}"
        return Node(name, address, peer_url, self.folder / f"{name}.log", [])

    def url(self, node: Node) -> str:
        return f"{self.scheme}://{node.address}"

    def launch(self, node: Node, learner: bool = False) -> None:
        """The first start of a node. A real etcd must have been told of a learner before."""
        folder, url = str(self.folder / node.name), self.url(node)
        certs = self.certs and self.certs / node.name
        if self.etcd:
            command = [self.etcd, "--data-dir", folder, "--listen-client-urls", url, "--advertise-client-urls", url]
            command += ["--listen-peer-urls", node.peer_url, "--initial-advertise-peer-urls", node.peer_url]
            command += ["--initial-cluster", ",".join(f"{each.name}={each.peer_url}" for each in self.nodes)]
            command += ["--initial-cluster-state", "existing" if learner else "new"]
            if certs:
                command += [f"--cert-file={certs}/tls.crt", f"--key-file={certs}/tls.key"]
                command += [f"--trusted-ca-file={certs}/ca.crt", "--client-cert-auth"]
        else:
            command = [self.calamus, "serve", "--etcd", "--dir", folder, "--listen", node.address]
            command += ["--bootstrap"] if node is self.nodes[0] else ["--join", self.nodes[0].address]
            command += ["--as", "learner"] if learner else []
            command += ["--certs", str(certs)] if certs else []
        node.command = [*command, "--name", node.name, *self.flags]
        node.start()

    def __enter__(self) -> Self:
        try:
            if self.certs:
                nodes = [f"--node={node.name}=127.0.0.1" for node in self.nodes]
                users = ["--user=root", "--user=ann"]
                subprocess.run(
                    [self.calamus, "pki", "init", self.certs, *nodes, *users], check=True, capture_output=True
                )
            for node in self.nodes:
                self.launch(node)
            self.settle()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            for node in self.nodes:
                node.expect_alive()
        finally:
            self.stop()

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()
        if not self.keep:
            shutil.rmtree(self.folder)

    def post(self, node: Node, path: str) -> dict[str, Any]:
        """An empty request to the JSON gateway."""
        node.expect_alive()
        context = None
        if self.certs:
            context = ssl.create_default_context(cafile=self.certs / "root/ca.crt")
            context.load_cert_chain(self.certs / "root/tls.crt", self.certs / "root/tls.key")
        with urllib.request.urlopen(self.url(node) + path, b"{}", timeout=5, context=context) as response:
            answer: dict[str, Any] = json.load(response)
            return answer

    def settle(self) -> None:
        """Waits until all nodes are voters and know a leader."""

        def settled() -> bool:
            for node in self.nodes:
                members = self.post(node, "/v3/cluster/member/list").get("members", [])
                voters = [member for member in members if member.get("clientURLs") and not member.get("isLearner")]
                if len(voters) != len(self.nodes) or "leader" not in self.post(node, "/v3/maintenance/status"):
                    return False
            return True

        until("all nodes to vote and to know a leader", settled, 60)

    def member_id(self, node: Node) -> int:
        return int(self.post(node, "/v3/maintenance/status")["header"]["member_id"])

    def leader(self) -> Node:
        def leading() -> Node | None:
            for node in self.nodes:
                if node.process:
                    status = self.post(node, "/v3/maintenance/status")
                    if status.get("leader") == status["header"]["member_id"]:
                        return node
            return None

        return until("a leader", leading)
