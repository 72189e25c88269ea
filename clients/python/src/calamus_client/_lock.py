"""A fair lock with a fencing number. The clients of all languages follow this recipe.

Each contender takes a lease, and writes the key `NAME/<lease id in 16 hex digits>` with it. The key with the lowest
version holds the lock, and that version is the fencing number. Each other contender watches the key before its own.
A lease serves one attempt only, so a delayed copy of the write cannot join the queue again.
"""

import math
import re
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Self

from . import guard, op
from ._errors import CalamusError, Failure, LockTimeout, NotCommitted, PositionLost, ReadError
from ._io import left
from ._lease import RETRY_SECONDS, Lease, grant_lease
from ._nodes import Nodes
from ._reads import Reader
from ._retry import ATTEMPT_SECONDS, write_repeatable
from ._types import Data, Position, to_bytes
from ._watch import Watch
from .v1 import kv_pb2 as kv
from .v1.watch_pb2 import WatchNow, WatchRequest

# How often a waiting contender checks its own lease. It learns of a release at once.
CHECK_SECONDS = 0.25
HEARTBEAT_MS = 2000
# Follows a contender's key in the key of the value that it proclaims.
VALUE_SUFFIX = b"/value"
KEY_GONE = Failure(
    "lock_lost", "the lock's key was deleted or overwritten, so another client may hold the lock; take it again"
)


@dataclass(frozen=True)
class Contender:
    """A client that holds a lock or waits for it."""

    key: bytes
    lease_id: int
    fence: int
    """The fencing number that it has or will get."""
    description: str


type OnWait = Callable[[Sequence[Contender]], object]


class Lock:
    """A lock that this client holds. Created by `Client.lock`. It serves one `with` block, which releases it.

    A process can stall beyond its lease. So guard each write with `guard()`, and pass `fence` to other systems.
    """

    key: bytes
    """The key that stands for this holder."""
    fence: int
    """The version of `key`. It is higher for each later holder."""
    lease: Lease
    """Keys that are written with it end with the lock."""

    def __init__(self, queue: Queue, holder: Contender, lease: Lease) -> None:
        self.key, self.fence, self.lease = holder.key, holder.fence, lease
        self._queue = queue
        self._is_watched = False
        self._entered = threading.Lock()

    def guard(self) -> kv.Guard:
        """A guard that holds only as long as this lock is held."""
        return guard.version(self._queue.tree, self.key, "==", self.fence)

    async def wait_lost(self, timeout: float | None = None) -> CalamusError | None:
        """Waits until another client may hold the lock, and returns why. Returns None after `timeout` seconds.

        The reason is one of `Lease.wait_lost`, or "lock_lost" if the key is gone. The lease is then left to expire.
        """
        if self.lease.remaining and not self._is_watched:
            self._is_watched = True
            self._queue.nodes.io.spawn(self._watch_key())
        return await self.lease.wait_lost(timeout)

    async def release(self) -> None:
        """Raises as `Client.txn`, and the lock is then free after its time to live."""
        await self.lease.revoke()

    async def __aenter__(self) -> Self:
        await self.lease.__aenter__()
        if not self._entered.acquire(blocking=False):
            raise RuntimeError("the lock is in another `with` block, which it does not exclude; call `lock` for each")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.lease.__aexit__()

    async def _watch_key(self) -> None:
        while self.lease.remaining:
            try:
                entries, position = await self._queue.read()
                if any(entry.key == self.key and entry.version == self.fence for entry in entries):
                    await self._queue.wait_for_change(self.key, position, self.lease, math.inf)
                else:
                    self.lease._end(KEY_GONE)
            except ReadError:
                await self._queue.nodes.io.sleep(RETRY_SECONDS)


class Queue:
    """The keys of one lock."""

    def __init__(self, nodes: Nodes, timeout: float, tree: str, name: Data) -> None:
        self.nodes, self.timeout, self.tree = nodes, timeout, tree
        self.prefix = to_bytes(name) + b"/"

    async def read(self) -> tuple[list[kv.Entry], Position | None]:
        """All entries under the prefix, from one linearizable snapshot. A missing tree has no position."""
        request = kv.ScanRequest(tree=self.tree, range=kv.Range(prefix=self.prefix))
        try:
            scan = await Reader(self.nodes, self.timeout).scan(request)
        except ReadError as error:
            if error.reason == "no_such_tree":
                return [], None
            raise
        return [entry async for entry in scan], scan.position

    def contenders(self, entries: list[kv.Entry]) -> list[Contender]:
        """The holder comes first. The keys of a lock `NAME/OTHER` share the prefix, but are longer."""
        found = []
        for entry in entries:
            lease_id = entry.key.removeprefix(self.prefix)
            if re.fullmatch(rb"[0-9a-fA-F]{16}", lease_id):
                description = entry.value.decode(errors="replace")
                found.append(Contender(entry.key, int(lease_id, 16), entry.version, description))
        return sorted(found, key=lambda contender: contender.fence)

    def watch(self, keys: kv.Range, after: Position | None) -> Watch:
        """A watch that has not begun. Without a position, it starts at the time when it begins."""
        request = WatchRequest(tree=self.tree, range=keys, now=WatchNow(), keys_only=True, heartbeat_ms=HEARTBEAT_MS)
        return Watch(self.nodes, self.timeout, request, after)

    async def wait_for_change(self, key: bytes, after: Position | None, lease: Lease, until: float) -> None:
        """Returns early if the lease is lost or the time is up. Raises `ReadError`."""
        with closing(self.watch(kv.Range(start=key, end=key + b"\0"), after)) as watch, suppress(PositionLost):
            while lease.remaining and left(until):
                if await watch.poll(min(CHECK_SECONDS, left(until))):
                    return

    async def acquire[L: Lock](
        self,
        kind: type[L],
        ttl: float,
        timeout: float | None,
        description: str,
        on_wait: OnWait | None,
        value: bytes | None = None,
    ) -> L:
        until = math.inf if timeout is None else time.monotonic() + timeout
        lease = await grant_lease(self.nodes, self.timeout, ttl)
        try:
            key = await self._join(lease, description, value)
            holder = await self._wait_for_turn(key, lease, until, on_wait)
        except BaseException:
            # This also follows a cancellation, so it must be brief. If it fails, the lease expires.
            with suppress(CalamusError):
                await lease._revoke_within(min(self.timeout, ATTEMPT_SECONDS))
            raise
        return kind(self, holder, lease)

    async def _join(self, lease: Lease, description: str, value: bytes | None) -> bytes:
        key = self.prefix + b"%016x" % lease.id
        writes = [op.put(self.tree, key, description, lease=lease)]
        if value is not None:
            writes.append(op.put(self.tree, key + VALUE_SUFFIX, value, lease=lease))
        # The guard fails only if an earlier copy has written the key.
        request = kv.TxnRequest(guards=[guard.missing(self.tree, key)], operations=writes)
        response = await write_repeatable(self.nodes, self.timeout, "Kv/Txn", request, kv.TxnResponse)
        self.nodes.note_own_txn(response.txn_id)
        return key

    async def _wait_for_turn(self, key: bytes, lease: Lease, until: float, on_wait: OnWait | None) -> Contender:
        while lease.remaining:
            try:
                own, ahead, position = await self._find(key)
                if not lease.remaining:
                    break
                if not ahead:
                    return own
                if on_wait:
                    on_wait(ahead)
                await self.wait_for_change(ahead[-1].key, position, lease, until)
            except ReadError as error:
                if not error._is_temporary or not left(until):
                    raise NotCommitted(str(error), error.reason, error.node) from None
                await self.nodes.io.sleep(RETRY_SECONDS)
                continue
            if not left(until):
                name = self.prefix[:-1].decode(errors="replace")
                message = f"another client holds the lock {name!r}; try again, or give a longer timeout"
                raise Failure("lock_held", message).to(LockTimeout)
        raise lease._loss()

    async def _find(self, key: bytes) -> tuple[Contender, list[Contender], Position | None]:
        """The contender with this key, those ahead of it, and the position at which that was so."""
        entries, position = await self.read()
        contenders = self.contenders(entries)
        for place, contender in enumerate(contenders):
            if contender.key == key:
                return contender, contenders[:place], position
        raise KEY_GONE.to(NotCommitted)
