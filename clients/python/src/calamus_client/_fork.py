"""What a child process inherits.

A fork copies sequence numbers, sockets and held mutexes, but no other thread. If two processes sent the same sequence,
the cluster would take the second transaction for a retry, and confirm it without running it. So a child gets its own
connections and its own session for `run`. All that is open, such as a lease or a watch, stays with the parent: the
child neither uses nor ends it. Ask the `Owner` before taking any mutex.
"""

import os
import threading
from collections.abc import Callable

from ._errors import CalamusError, Failure


class _Process:
    def __init__(self) -> None:
        self.adopting = threading.RLock()


# By process id, because a server in C may fork without calling Python's hooks.
_processes: dict[int, _Process] = {}
if hasattr(os, "register_at_fork"):
    # A descendant may get the id of an ancestor that has ended.
    os.register_at_fork(after_in_child=_processes.clear)


def _this_process() -> _Process:
    pid = os.getpid()
    return _processes.get(pid) or _processes.setdefault(pid, _Process())


def forked(what: str) -> Failure:
    message = f"the {what} belongs to the process from which this one was forked; open another in this process"
    return Failure("forked", message, retryable=False)


class Owner:
    """The process to which an object belongs."""

    def __init__(self) -> None:
        self._process = _this_process()

    def is_here(self) -> bool:
        return self._process is _this_process()

    def check(self, what: str, error: type[CalamusError]) -> None:
        if not self.is_here():
            raise forked(what).to(error)

    def adopt(self, reset: Callable[[], None]) -> None:
        """Calls `reset` once in each child, which then owns the object."""
        if self.is_here():
            return
        process = _this_process()
        with process.adopting:
            if not self.is_here():
                reset()
                self._process = process
