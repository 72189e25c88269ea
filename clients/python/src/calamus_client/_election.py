"""An election is a lock whose holder proclaims a value, such as its address."""

from dataclasses import dataclass
from typing import Self

from . import op
from ._errors import NotCommitted, PositionLost
from ._lock import KEY_GONE, VALUE_SUFFIX, Lock, OnWait, Queue
from ._opening import opens
from ._retry import run_alone
from ._types import Data, to_bytes
from ._watch import Watch
from .v1 import kv_pb2 as kv


@dataclass(frozen=True)
class Leader:
    """The winner of an election, with the key and the fencing number of its lock."""

    key: bytes
    fence: int
    value: bytes


class Leadership(Lock):
    """The lock of an election that this client has won. Created by `Election.campaign`."""

    async def proclaim(self, value: Data) -> None:
        """Replaces the leader's value. Raises as `Client.txn`, with the reason "lock_lost" if it no longer leads."""
        self.lease._owner.check("leadership", NotCommitted)
        queue = self._queue
        write = op.put(queue.tree, self.key + VALUE_SUFFIX, value, lease=self.lease)
        done = await run_alone(queue.nodes, queue.timeout, kv.TxnRequest(guards=[self.guard()], operations=[write]))
        if not done.guards_held:
            raise KEY_GONE.to(NotCommitted)

    async def resign(self) -> None:
        """The same as `release`."""
        await self.release()


class Election:
    """Chooses one leader among its candidates. Created by `Client.election`."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    @opens
    async def campaign(
        self,
        value: Data,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        description: str = "",
        on_wait: OnWait | None = None,
    ) -> Leadership:
        """Waits until this client leads, with `value`. The other arguments and the errors are as in `Client.lock`."""
        return await self._queue.acquire(Leadership, ttl, timeout, description, on_wait, to_bytes(value))

    async def leader(self) -> Leader | None:
        """Returns None if there is no candidate. Raises `ReadError`."""
        entries, _ = await self._queue.read()
        contenders = self._queue.contenders(entries)
        if not contenders:
            return None
        first = contenders[0]
        values = {entry.key: entry.value for entry in entries}
        return Leader(first.key, first.fence, values.get(first.key + VALUE_SUFFIX, b""))

    def observe(self) -> Observer:
        """Follows the leader. This makes no call until it is iterated."""
        return Observer(self)


class Observer:
    """Yields the leader or None, and again after each change. Created by `Election.observe`.

    It may skip a state that lasted only briefly. After a `ReadError` it can be read again.
    """

    def __init__(self, election: Election) -> None:
        self._election = election
        self._watch: Watch | None = None
        # Whether the leader may have changed since it was read.
        self._is_stale = True
        self._has_reported = False
        self._reported: Leader | None = None
        self._closed = False

    def close(self) -> None:
        """Ends the iteration, also from another thread or task."""
        self._closed = True
        if watch := self._watch:
            watch.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Leader | None:
        while not self._closed:
            if self._watch is None:
                queue = self._election._queue
                self._watch = await queue.watch(kv.Range(prefix=queue.prefix), None)._begin()
            elif self._is_stale:
                leader = await self._election.leader()
                self._is_stale = False
                if not self._has_reported or leader != self._reported:
                    self._has_reported, self._reported = True, leader
                    return leader
            else:
                try:
                    await self._watch.poll()
                except PositionLost:
                    self._watch = None
                self._is_stale = True
        # The watch may have begun after `close`.
        self.close()
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
