"""The client of one cluster. `_blocking` wraps it for programs without asyncio."""

import copy
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import ClassVar, Literal, Self, get_args, overload

from . import op
from ._databases import Databases
from ._delete import delete_in_parts
from ._election import Election
from ._errors import ConnectError, Failure, ReadError
from ._io import Runtime
from ._io.tasks import Tasks
from ._layers.counters import Counters
from ._layers.indexes import Index, TextIndex, list_indexes, list_text_indexes
from ._layers.series import SeriesCollection
from ._lease import Lease, LeaseInfo, describe_lease, grant_lease, list_leases, revoke_lease
from ._lock import Contender, Lock, OnWait, Queue
from ._nodes import Nodes, ReadFrom
from ._opening import opens
from ._reads import Reader, Scan, Values
from ._retry import Tries, read, run_alone
from ._run.attempts import run_attempts
from ._run.commits import Commits
from ._run.transaction import Transaction
from ._session import Session, open_session
from ._settings import explain_keys, load_tls, parse_addresses, parse_database
from ._types import (
    OMITTED,
    AnyLease,
    Committed,
    Data,
    Lifetime,
    Position,
    check_limit,
    range_to_delete,
    required,
    to_bytes,
    to_operation,
    to_range,
)
from ._watch import Watch
from .v1 import counters_pb2, indexes_pb2, series_pb2, text_pb2, transactions_pb2, watch_pb2
from .v1 import kv_pb2 as kv
from .v1.auth_pb2 import SignInRequest, WhoAmIRequest, WhoAmIResponse
from .v1.cluster_pb2 import StatusRequest, StatusResponse
from .v1.lease_pb2 import ListedLease
from .v1.values_pb2 import ListValuesRequest

NO_DEFAULT = object()


class Client:
    """A connection to one cluster, which the tasks of one event loop may share.

    `endpoints` are HOST:PORT, as a list or separated by commas. One that answers is enough. `timeout` limits each call
    with its retries, in seconds. `certs` turns TLS on: a directory with ca.crt and, to sign in by certificate, tls.crt
    and tls.key. `read_from` sends reads to the "leader", to the first of the "endpoints" that works, or to all members
    in turn ("spread"). All calls go to `database`. Raises `ConnectError`.
    """

    _runtime: ClassVar[type[Runtime]] = Tasks

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: float = 15.0,
        certs: str | os.PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
        read_from: ReadFrom = "leader",
        database: str = "default",
    ) -> None:
        if not 0 < timeout <= 86_400:
            raise ValueError(f"the timeout {timeout} is out of range; give more than 0 and at most 86400 seconds")
        if (user is None) != (password is None):
            raise ValueError("signing in needs `user` and `password`; give both")
        if user is not None and certs is None:
            raise ValueError("a password needs TLS; give `certs`, a directory with the cluster's ca.crt")
        if read_from not in get_args(ReadFrom.__value__):
            raise ValueError(f'reads cannot go to {read_from!r}; give "leader", "endpoints" or "spread"')
        account = None if user is None else SignInRequest(user=user, password=password)
        addresses = parse_addresses(endpoints)
        self._certs = None if certs is None else Path(certs)
        tls = None if self._certs is None else load_tls(self._certs)
        self._nodes = Nodes(self._runtime(), addresses, tls, account, read_from, parse_database(database))
        self._timeout = timeout
        self._reader = Reader(self._nodes, timeout)
        self._commits = Commits(self._nodes, timeout)

    async def connect(self) -> Self:
        """Finds the cluster and signs in, as `async with` does. Raises `ConnectError`, and then closes the client."""

        async def nothing(_node: str, _end: float) -> None:
            """Picking a node does all the work."""

        try:
            await Tries(self._nodes, self._timeout).run(nothing)
        except BaseException as error:
            await self.close()
            if not isinstance(error, Failure):
                raise
            is_silent = error.reason in ("unreachable", "timeout")
            if is_silent and self._certs and (advice := explain_keys(self._certs, error.message)):
                raise error.to(ConnectError, advice) from None
            raise error.to(ConnectError) from None
        return self

    def with_max_age(self, seconds: float) -> Self:
        """A view whose gets, scans, counts and lists may miss the commits of the last `seconds`, except this client's.

        A replica can answer those by itself. The view shares the connections, so closing it closes the client.
        """
        if not seconds >= 0:
            raise ValueError(f"the age {seconds} is out of range; give 0 or more seconds")
        max_age_ms = int(min(seconds * 1000, 2**32 - 1))
        view = copy.copy(self)
        view._reader = Reader(self._nodes, self._timeout, max_age_ms=max_age_ms)
        return view

    def local(self, at_least: Position | None = None) -> Self:
        """As `with_max_age`, but the view reads whatever a node has, once that includes `at_least`."""
        view = copy.copy(self)
        view._reader = Reader(self._nodes, self._timeout, is_local=True, at_least=at_least)
        return view

    async def run[T](self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None) -> T:
        """Runs `function` as a serializable transaction, again after each conflict, and commits it exactly once.

        No attempt begins after `timeout` seconds, by default the client's. Raises `NotCommitted`, `OutcomeUnknown`,
        or the function's own exception, after which nothing commits. It fails with "unawaited_work" if the function
        returns before a task, a thread or a coroutine that uses the transaction.
        """
        within = self._timeout if timeout is None else timeout
        return await run_attempts(self._nodes, self._timeout, self._commits, function, within)

    @overload
    async def get(self, tree: str, key: Data) -> kv.Entry | None: ...
    @overload
    async def get[T](self, tree: str, key: Data, *, default: T) -> kv.Entry | T: ...
    async def get(self, tree: str, key: Data, *, default: object = NO_DEFAULT) -> object:
        """Reads one key, linearizably. Raises `ReadError`, with the reason "no_such_tree" if the tree is missing.

        If `default` is given, it is returned for a missing key and for a missing tree.
        """
        try:
            response = await self._reader.call("Kv/Get", kv.GetRequest(tree=tree, key=to_bytes(key)), kv.GetResponse)
        except ReadError as error:
            if error.reason == "no_such_tree" and default is not NO_DEFAULT:
                return default
            raise
        if response.HasField("entry"):
            return response.entry
        return None if default is NO_DEFAULT else default

    @opens
    async def scan(
        self,
        tree: str,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Scan:
        """Reads the keys with `prefix`, or from `start` to before `end`. Raises as `get`, also while it is iterated."""
        check_limit(limit)
        keys = to_range(prefix, start, end)
        request = kv.ScanRequest(tree=tree, range=keys, limit=limit, reverse=reverse, keys_only=keys_only)
        return await self._reader.scan(request)

    async def count(self, tree: str, *, prefix: Data = b"", start: Data = b"", end: Data | None = None) -> int:
        """Counts the keys of a range without reading their values. Raises as `get`."""
        request = kv.CountRequest(tree=tree, range=to_range(prefix, start, end))
        response = await self._reader.call("Ranges/Count", request, kv.CountResponse)
        return response.keys

    async def trees(self, *, include_system: bool = False) -> Sequence[kv.TreeDescription]:
        """Lists the trees, each with `name`, `entries`, `bytes` and `depth`. Raises `ReadError`."""
        return await self._reader.trees(kv.ListTreesRequest(include_system=include_system))

    @opens
    async def list_values(
        self,
        tree: str,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data | None = None,
        value_prefix: Data = b"",
        value_start: Data = b"",
        value_end: Data | None = None,
        keys_only: bool = False,
        page_size: int | None = None,
    ) -> Values:
        """Reads a range of keys of a multi-value tree, each with a range of its values. Raises as `scan`.

        A page has at most `page_size` values, and about 1 MiB.
        """
        check_limit(page_size)
        keys = to_range(prefix, start, end)
        values = to_range(value_prefix, value_start, value_end)
        request = ListValuesRequest(tree=tree, keys=keys, values=values, keys_only=keys_only, limit=page_size)
        return await self._reader.values(request)

    async def lifetime(self, tree: str, key: Data) -> Lifetime:
        """Reads how long a key lasts. A missing tree counts as empty. Raises `ReadError`."""
        question = transactions_pb2.Extension(get_lifetime=kv.GetOperation(tree=tree, key=to_bytes(key)))
        request = kv.TxnRequest(operations=[to_operation(question)])
        response = await read(self._nodes, self._timeout, "Kv/Txn", request, kv.TxnResponse)
        found = transactions_pb2.Lifetime.FromString(response.results[0].layer.response)
        remaining = found.remaining_ms / 1000 if found.HasField("remaining_ms") else None
        return Lifetime(found.exists, remaining)

    async def put(
        self, tree: str, key: Data, value: Data, *, ttl: float | None = None, lease: AnyLease | int | None = None
    ) -> Committed:
        """Writes one value, and creates the tree if it is missing. Raises as `txn`.

        The key is deleted after `ttl` seconds, or at the end of `lease`.
        """
        return await self.txn(op.put(tree, key, value, ttl=ttl, lease=lease))

    async def delete(self, tree: str, key: Data) -> Committed:
        """Deletes one key, if it exists. Raises as `txn`."""
        return await self.txn(op.delete(tree, key))

    async def delete_range(
        self, tree: str, *, prefix: Data = OMITTED, start: Data = OMITTED, end: Data | None = None
    ) -> int:
        """Deletes a range in parts, so that other writers are not blocked. Returns the number of deleted keys.

        Raises as `txn`, and earlier parts then stay deleted. For an atomic delete, use `op.delete_range`.
        """
        return await delete_in_parts(self._nodes, self._timeout, tree, range_to_delete(prefix, start, end))

    async def txn(
        self, *operations: kv.Operation, when: Iterable[kv.Guard] = (), otherwise: Iterable[kv.Operation] = ()
    ) -> Committed:
        """Atomically runs `operations` if all guards in `when` hold, and else `otherwise`.

        Raises `NotCommitted` or `OutcomeUnknown`. A write whose outcome is unknown is never sent again.
        """
        request = kv.TxnRequest(guards=when, operations=operations, otherwise=otherwise)
        return await run_alone(self._nodes, self._timeout, request)

    @opens
    async def session(self, ttl: float = 3600.0) -> Session:
        """Opens a session that expires after `ttl` idle seconds: 1 s to 30 days. Raises `NotCommitted`."""
        session_id = await open_session(self._nodes, self._timeout, ttl)
        return Session(self._nodes, self._timeout, session_id)

    @opens
    async def watch(
        self,
        tree: str,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data | None = None,
        after: Position | Literal["now", "oldest"] = "now",
        keys_only: bool = False,
        heartbeat: float = 2.0,
        previous: bool = False,
        include_system: bool = False,
    ) -> Watch:
        """Watches a tree, or all trees if `tree` is empty. The watch has begun when this returns.

        An idle node reports every `heartbeat` seconds. The watch leaves one that is silent for two of these and 3 s,
        and a replaced leader as soon as a heartbeat is late or another call of the client has found the new one.
        `previous` asks for `Change.previous`. Raises `ReadError`.
        """
        request = watch_pb2.WatchRequest(
            tree=required("tree", tree),
            range=to_range(prefix, start, end),
            keys_only=keys_only,
            include_system=include_system,
            heartbeat_ms=max(int(heartbeat * 1000), 50),
        )
        if isinstance(after, Position):
            return await Watch(self._nodes, self._timeout, request, after, previous)._begin()
        if after not in ("now", "oldest"):
            raise ValueError(f'a watch cannot start after {after!r}; give a Position, "now" or "oldest"')
        getattr(request, after).SetInParent()
        return await Watch(self._nodes, self._timeout, request, None, previous)._begin()

    @opens
    async def lease(self, ttl: float = 10.0) -> Lease:
        """Takes a lease of `ttl` seconds, 1 s to 30 days, and starts to renew it. Raises `NotCommitted`."""
        return await grant_lease(self._nodes, self._timeout, ttl)

    async def describe_lease(self, lease_id: int) -> LeaseInfo | None:
        """Returns None if the lease has ended. Raises `ReadError`."""
        return await describe_lease(self._nodes, self._timeout, lease_id)

    async def revoke_lease(self, lease_id: int) -> None:
        """Ends a lease, if it exists, and deletes its keys. Raises as `txn`, and is safe to repeat."""
        await revoke_lease(self._nodes, self._timeout, lease_id)

    async def list_leases(self) -> list[ListedLease]:
        """Lists the leases that this user may describe, with `lease_id`, `ttl_ms` and `owner`. Raises `ReadError`."""
        return await list_leases(self._nodes, self._timeout)

    @opens
    async def lock(
        self,
        tree: str,
        name: Data,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        description: str = "",
        on_wait: OnWait | None = None,
    ) -> Lock:
        """Waits for the lock `name`, whose keys are in `tree`. If its holder dies, it is free after `ttl` seconds.

        Other contenders see `description`. Before each wait, `on_wait` gets the contenders ahead, the holder first.
        Raises `LockTimeout` after waiting for `timeout` seconds, and otherwise as `txn`.
        """
        queue = Queue(self._nodes, self._timeout, tree, name)
        return await queue.acquire(Lock, ttl, timeout, description, on_wait)

    async def contenders(self, tree: str, name: Data) -> list[Contender]:
        """The holder of a lock, followed by those that wait for it. Raises `ReadError`."""
        queue = Queue(self._nodes, self._timeout, tree, name)
        entries, _ = await queue.read()
        return queue.contenders(entries)

    def databases(self) -> Databases:
        """Manages the named databases, if this is a client of "default". This makes no call."""
        return Databases(self._nodes, self._timeout)

    def election(self, tree: str, name: Data) -> Election:
        """The election `name`, whose keys are in `tree`. This makes no call."""
        return Election(Queue(self._nodes, self._timeout, tree, name))

    def index(self, tree: str, name: str) -> Index:
        """The secondary index `name` of `tree`. This makes no call."""
        return Index(self._reader, tree, name)

    def text_index(self, tree: str, name: str) -> TextIndex:
        """The text index `name` of `tree`. This makes no call."""
        return TextIndex(self._reader, tree, name)

    def counters(self, collection: str) -> Counters:
        """A collection of counters, which its first add creates. This makes no call."""
        return Counters(self._reader, self._commits, collection)

    def series(self, collection: str) -> SeriesCollection:
        """A collection of time series, which its first append creates. This makes no call."""
        return SeriesCollection(self._reader, collection)

    async def list_indexes(self, tree: str = "") -> list[indexes_pb2.Index]:
        """Lists the secondary indexes of one tree or of all, with `definition` and `status`. Raises `ReadError`."""
        return await list_indexes(self._reader, tree)

    async def list_text_indexes(self, tree: str = "") -> list[text_pb2.TextIndex]:
        """As `list_indexes`, for text indexes."""
        return await list_text_indexes(self._reader, tree)

    async def list_counter_collections(self) -> list[str]:
        """Lists the names of the collections of counters. Raises `ReadError`."""
        request = counters_pb2.ListCounterCollectionsRequest()
        listed = await self._reader.call(
            "Counters/ListCollections", request, counters_pb2.ListCounterCollectionsResponse
        )
        return list(listed.collections)

    async def list_series_collections(self) -> list[series_pb2.SeriesCollection]:
        """Lists the collections of time series, with `name`, `retention`, `series` and `bytes`. Raises `ReadError`."""
        request = series_pb2.ListSeriesCollectionsRequest()
        listed = await self._reader.call(
            "TimeSeries/ListCollections", request, series_pb2.ListSeriesCollectionsResponse
        )
        return list(listed.collections)

    async def status(self, *, all_nodes: bool = True) -> StatusResponse:
        """The status of one node, and with `all_nodes` of every member. Raises `ReadError`."""
        request = StatusRequest(all_nodes=all_nodes)
        return await read(self._nodes, self._timeout, "Cluster/Status", request, StatusResponse)

    async def who_am_i(self) -> WhoAmIResponse:
        """The name and the roles by which the cluster knows this client. Raises `ReadError`."""
        return await read(self._nodes, self._timeout, "Auth/WhoAmI", WhoAmIRequest(), WhoAmIResponse)

    async def close(self) -> None:
        """Closes the connections. Calls, scans and watches that are still running fail. Leases are left to expire."""
        try:
            await self._commits.close()
        finally:
            await self._nodes.close()

    async def __aenter__(self) -> Self:
        return await self.connect()

    async def __aexit__(self, *_: object) -> None:
        await self.close()
