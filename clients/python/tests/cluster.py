"""Real nodes on loopback, run by the testbed."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
from testbed import Testbed, clean_environment

SETTINGS = {"CALAMUS_RESERVE_MIB": "0", "CALAMUS_SLOW_MS": "0"}


class Cluster:
    def __init__(self, testbed: Testbed, nodes: int, tls: bool) -> None:
        self.testbed = testbed
        self.binary = os.environ["CALAMUS_BINARY"]
        formed = testbed.form(self.binary, nodes, tls=tls, environment=SETTINGS)
        self.folder = formed.folder
        self.certs = formed.folder / "certs"
        self.addresses = {node.name: node.address for node in formed.members}
        self.endpoints = ",".join(self.addresses.values())
        self._credentials = ["--certs", str(self.certs / "admin")] if tls else []

    def cli(self, *arguments: str, **variables: str) -> str:
        return self.command(*arguments, "--endpoints", self.endpoints, **variables)

    def command(self, *arguments: str, **variables: str) -> str:
        command = [self.binary, *arguments, *self._credentials]
        return subprocess.check_output(command, env=clean_environment() | variables, text=True, timeout=90)

    def add_standby(self) -> str:
        """Starts s1, and returns its address once n1 announces it."""
        self.testbed.call("standby", name="s1")
        deadline = time.monotonic() + 60
        with grpc.insecure_channel(self.addresses["n1"], [("grpc.enable_http_proxy", 0)]) as channel:
            status: Any = channel.unary_unary("/calamus.v1.Cluster/Status")
            while time.monotonic() < deadline:
                _, call = status.with_call(b"", timeout=30)
                if address := dict(call.initial_metadata()).get("calamus-standbys"):
                    return str(address)
                time.sleep(0.05)
        raise AssertionError("n1 does not announce the stand-by")

    def leader(self) -> str:
        return self.testbed.leader().name

    @contextmanager
    def without(self, name: str, how: signal.Signals = signal.SIGKILL) -> Iterator[None]:
        """Kills or freezes a node, and brings it back afterwards."""
        fault, remedy = ("freeze", "thaw") if how == signal.SIGSTOP else ("kill", "restart")
        self.testbed.call(fault, name=name)
        try:
            yield
        finally:
            self.testbed.call(remedy, name=name)
            self.testbed.call("recover", name=name)


@contextmanager
def running(folder: Path, tls: bool = False) -> Iterator[Cluster]:
    """Three nodes, whose files must be sound and equal in the end."""
    with Testbed(folder) as testbed:
        yield Cluster(testbed, nodes=3, tls=tls)
        testbed.call("finish")


@contextmanager
def single_node(folder: Path) -> Iterator[Cluster]:
    with Testbed(folder) as testbed:
        yield Cluster(testbed, nodes=1, tls=False)
