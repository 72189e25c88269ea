"""Calls calamus-testbed. The README beside its sources says what each command does."""

import json
import os
import subprocess
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, Self

LOG_LINES_SHOWN = 10


class Refused(RuntimeError):
    """The testbed could not do what a command asked for."""


class Node(NamedTuple):
    name: str
    address: str


class Formed(NamedTuple):
    # It holds the nodes' directories and, with TLS, `certs`.
    folder: Path
    members: list[Node]
    replicas: list[Node]


def clean_environment() -> dict[str, str]:
    """This process' variables without the settings of Calamus, which could send a command to another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("CALAMUS_")}


class Testbed:
    """Its processes and files end with `close`, or else with this process. Threads may share it."""

    def __init__(self, within: Path | None = None) -> None:
        program = os.environ.get("CALAMUS_TESTBED")
        if not program:
            raise Refused("CALAMUS_TESTBED names no program: run these tests by their script")
        command = [program, str(within)] if within else [program]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lock = threading.Lock()
        self.folder = Path(self.call("folder"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        with self._lock:
            self._process.communicate()

    def call(self, command: str, **fields: object) -> Any:  # noqa: ANN401
        assert self._process.stdin and self._process.stdout
        request = json.dumps({"command": command, **fields}, default=os.fspath)
        with self._lock:
            print(request, file=self._process.stdin, flush=True)
            line = self._process.stdout.readline()
        if not line:
            raise Refused(f"the testbed has ended during `{command}`")
        answer = json.loads(line)
        if "error" in answer:
            raise Refused(answer["error"])
        return answer["ok"]

    def address(self) -> str:
        return str(self.call("address"))

    def form(
        self,
        program: str | Path,
        nodes: int = 3,
        replicas: int = 0,
        tls: bool = False,
        environment: Mapping[str, str] | None = None,
    ) -> Formed:
        variables = environment or {}
        formed = self.call("form", program=program, nodes=nodes, replicas=replicas, tls=tls, environment=variables)
        members = [Node(**node) for node in formed["members"]]
        return Formed(Path(formed["folder"]), members, [Node(**node) for node in formed["replicas"]])

    def leader(self) -> Node:
        return Node(**self.call("leader"))

    def start(self, name: str, *command: str, environment: Mapping[str, str] | None = None) -> None:
        self.call("start", name=name, program=command[0], arguments=command[1:], environment=environment or {})

    def kill(self, name: str) -> None:
        self.call("kill", name=name)

    def log_ends(self) -> str:
        """The last lines of each process, for the report of a failure."""
        lines = []
        for log in sorted([*self.folder.glob("*.log"), *self.folder.glob("*/*.log")]):
            lines.append(f"--- {log.name}")
            lines += log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        return "\n".join(lines)
