"""Nodes of Calamus or of a real etcd that serve etcd's API, run by the testbed."""

import argparse
import json
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

from testbed import Refused, Testbed

T = TypeVar("T")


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
    testbed: Testbed
    command: list[str]
    is_started: bool = False

    def start(self) -> None:
        self.testbed.start(self.name, *self.command)
        self.is_started = True

    def kill(self) -> None:
        self._expect("kill")
        self.is_started = False

    def expect_alive(self) -> None:
        self._expect("check")

    def _expect(self, command: str) -> None:
        """Both commands fail if the node has exited by itself."""
        try:
            if self.is_started:
                self.testbed.call(command, name=self.name)
        except Refused as refusal:
            raise Failure(refusal) from None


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
        self.testbed = Testbed(parent)
        self.folder = self.testbed.folder
        if options.keep:
            self.testbed.call("keep")
        self.certs = self.folder / "certs" if tls else None
        self.scheme = "https" if tls else "http"
        self.flags = ["--enable-v2" if self.etcd else "--etcd-v2"] if v2 else []
        if token_seconds:
            self.flags += ["--auth-token-ttl" if self.etcd else "--token-s", str(token_seconds)]
        self.nodes = [self.new_node(name) for name in names]

    def new_node(self, name: str) -> Node:
        address = self.testbed.address()
        peer_url = f"http://{self.testbed.address()}" if self.etcd else f"{self.scheme}://{address}"
        return Node(name, address, peer_url, self.testbed, [])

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
            self.testbed.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            for node in self.nodes:
                node.expect_alive()
        finally:
            self.testbed.close()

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
                if node.is_started:
                    status = self.post(node, "/v3/maintenance/status")
                    if status.get("leader") == status["header"]["member_id"]:
                        return node
            return None

        return until("a leader", leading)
