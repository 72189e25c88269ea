"""Ends every process that a test has started, also those that leave their parents, as PostgreSQL does."""

import contextlib
import ctypes
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36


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
    for name in os.environ.keys() - {"CALAMUS_TESTBED"}:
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
