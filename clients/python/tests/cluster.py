"""Three real nodes on loopback, run by `calamus dev`."""

import filecmp
import json
import os
import select
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc


class Cluster:
    def __init__(self, folder: Path, tls: bool) -> None:
        self.folder, self.certs = folder, folder / "certs"
        self.binary = os.environ["CALAMUS_BINARY"]
        self._env = {name: value for name, value in os.environ.items() if not name.startswith("CALAMUS_")}
        self._env |= {"CALAMUS_RESERVE_MIB": "0", "CALAMUS_SLOW_MS": "0"}
        self._credentials = ["--certs", str(self.certs / "admin")] if tls else []
        self._children: list[subprocess.Popen[bytes]] = []
        self._flags = ["--tls"] if tls else []
        self.addresses: dict[str, str] = {}
        self._pids: dict[str, int] = {}

    @property
    def endpoints(self) -> str:
        return ",".join(self.addresses.values())

    def start(self, *flags: str) -> None:
        dev = self._spawn("dev", "--dir", str(self.folder), "--first-port", "0", "--json", *self._flags, *flags)
        assert dev.stdout
        for line in dev.stdout:
            if (event := json.loads(line))["event"] == "started":
                self.addresses = {node["name"]: node["address"] for node in event["nodes"]}
                self._pids = {node["name"]: node["process_id"] for node in event["nodes"]}
                return
        raise AssertionError("calamus dev ended before its nodes were ready")

    def cli(self, *arguments: str, **variables: str) -> str:
        return self.command(*arguments, "--endpoints", self.endpoints, **variables)

    def command(self, *arguments: str, **variables: str) -> str:
        command = [self.binary, *arguments, *self._credentials]
        return subprocess.check_output(command, env=self._env | variables, text=True, timeout=90)

    def add_standby(self) -> str:
        """Starts s1, and returns its address once n1 announces it."""
        place = ["--dir", str(self.folder / "s1"), "--name", "s1", "--listen", "127.0.0.1:0"]
        self._pids["s1"] = self._spawn("serve", *place, "--replica-of", self.endpoints, "--standby").pid
        deadline = time.monotonic() + 60
        with grpc.insecure_channel(self.addresses["n1"], [("grpc.enable_http_proxy", 0)]) as channel:
            status: Any = channel.unary_unary("/calamus.v1.Cluster/Status")
            while time.monotonic() < deadline:
                _, call = status.with_call(b"", timeout=30)
                if address := dict(call.initial_metadata()).get("calamus-standbys"):
                    return str(address)
                time.sleep(0.05)
        raise AssertionError("n1 does not announce the stand-by")

    def send(self, name: str, how: signal.Signals) -> None:
        os.kill(self._pids[name], how)

    def leader(self) -> str:
        self.cli("cluster", "wait", "--leader")
        status: dict[str, Any] = json.loads(self.cli("cluster", "status", "--json"))
        return str(status["leader"])

    def name_of(self, address: str | None) -> str:
        return next(name for name, its in self.addresses.items() if its == address)

    @contextmanager
    def without(self, name: str, how: signal.Signals = signal.SIGKILL) -> Iterator[None]:
        """Kills or stops a node, and brings it back afterwards."""
        pid = self._pids[name]
        handle = os.pidfd_open(pid)
        try:
            signal.pidfd_send_signal(handle, how)
            if how == signal.SIGKILL:
                assert select.select([handle], [], [], 60)[0], f"{name} did not die"
            yield
        finally:
            os.close(handle)
            if how == signal.SIGSTOP:
                os.kill(pid, signal.SIGCONT)
            else:
                certs = ["--certs", str(self.certs / name)] if self._credentials else []
                self._pids[name] = self._spawn("serve", "--dir", str(self.folder / name), "--log", "error", *certs).pid
            self.cli("cluster", "wait", "--ready", "--leader", "--caught-up", name)

    def stop_and_compare(self) -> None:
        dev = self._children[0]
        dev.send_signal(signal.SIGINT)
        said, _ = dev.communicate(timeout=90)
        assert dev.returncode == 0, said
        first, *others = (next((self.folder / name).glob("g*/data")) for name in self.addresses)
        assert [filecmp.cmp(first, other, shallow=False) for other in others] == [True, True], "the replicas differ"

    def end(self) -> None:
        for child in self._children:
            child.kill()
            child.wait()
            assert child.stdout
            child.stdout.close()

    def _spawn(self, *arguments: str) -> "subprocess.Popen[bytes]":
        # With this variable, the child dies with the tests even if they are killed.
        env = self._env | {"CALAMUS_PARENT": str(os.getpid())}
        self._children.append(subprocess.Popen([self.binary, *arguments], env=env, stdout=subprocess.PIPE))
        return self._children[-1]


@contextmanager
def running(folder: Path, tls: bool = False) -> Iterator[Cluster]:
    cluster = Cluster(folder, tls)
    try:
        cluster.start()
        yield cluster
        cluster.stop_and_compare()
    finally:
        cluster.end()
