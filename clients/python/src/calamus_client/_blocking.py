"""The blocking client. Each class wraps the one of `aio`, and takes its methods' arguments and texts from there."""

import copy
import functools
import inspect
import os
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Concatenate, Self, overload

from . import aio
from ._client import NO_DEFAULT
from ._election import Leader
from ._io.threads import Threads, finish
from ._nodes import ReadFrom
from ._run.holders import Proxy
from ._types import Data, Position
from ._watch import WatchedTxn
from .v1 import kv_pb2 as kv


class _Wrapper[Inner]:
    def __init__(self, inner: Inner) -> None:
        self._inner = inner


def _plain[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Wraps a method that never waits."""

    @functools.wraps(method)
    def call(self: _Wrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._inner, *args, **kwargs)

    return call


def _blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Wraps a method that waits."""
    return _opening(method, lambda result: result)


def _opening[**P, Inner, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, Inner]], wrap: Callable[[Inner], T]
) -> Callable[Concatenate[Any, P], T]:
    """Wraps a method that waits, and also its result."""

    def call(self: _Wrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wrap(finish(method(self._inner, *args, **kwargs)))

    functools.update_wrapper(call, method)
    # Tools such as `unittest.mock` follow `__wrapped__`, and would take the method for a coroutine.
    del call.__dict__["__wrapped__"]
    call.__dict__["__signature__"] = inspect.signature(method)
    return call


class _Context:
    _inner: Any

    def __enter__(self) -> Self:
        finish(self._inner.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        finish(self._inner.__aexit__())


class _Iterator[T](_Context):
    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            item: T = finish(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None
        return item


class Scan(_Wrapper[aio.Scan], _Iterator[kv.Entry]):
    __doc__ = aio.Scan.__doc__
    close = _plain(aio.Scan.close)

    def __init__(self, inner: aio.Scan) -> None:
        super().__init__(inner)
        self.position, self.read_point = inner.position, inner.read_point

    def __next__(self) -> kv.Entry:
        # A coroutine for each entry would take most of a scan's time.
        entries = self._inner._entries
        return entries.popleft() if entries else super().__next__()


class Values(_Wrapper[aio.Values], _Iterator[kv.KeyValues]):
    __doc__ = aio.Values.__doc__
    close = _plain(aio.Values.close)


class Watch(_Wrapper[aio.Watch], _Iterator[WatchedTxn]):
    __doc__ = aio.Watch.__doc__
    poll = _blocking(aio.Watch.poll)
    close = _plain(aio.Watch.close)

    @property
    def position(self) -> Position:
        """Everything up to here has been returned. Pass it as `after` to continue later."""
        return self._inner.position

    @property
    def node(self) -> str | None:
        """The address of the node that serves the watch now."""
        return self._inner.node


class Session(_Wrapper[aio.Session], _Context):
    __doc__ = aio.Session.__doc__
    txn = _blocking(aio.Session.txn)
    keep_alive = _blocking(aio.Session.keep_alive)
    resolve = _blocking(aio.Session.resolve)
    close = _blocking(aio.Session.close)

    @property
    def id(self) -> int:
        """The cluster never reuses it."""
        return self._inner.id


class Lease(_Wrapper[aio.Lease], _Context):
    __doc__ = aio.Lease.__doc__
    wait_lost = _blocking(aio.Lease.wait_lost)
    revoke = _blocking(aio.Lease.revoke)

    def __init__(self, inner: aio.Lease) -> None:
        super().__init__(inner)
        self.id, self.ttl = inner.id, inner.ttl

    @property
    def remaining(self) -> float:
        """The seconds that the lease lives at least, unless another client revokes it. 0 once it is lost."""
        return self._inner.remaining


class Lock(_Wrapper[aio.Lock], _Context):
    __doc__ = aio.Lock.__doc__
    guard = _plain(aio.Lock.guard)
    wait_lost = _blocking(aio.Lock.wait_lost)
    release = _blocking(aio.Lock.release)

    def __init__(self, inner: aio.Lock) -> None:
        super().__init__(inner)
        self.key, self.fence, self.lease = inner.key, inner.fence, Lease(inner.lease)


class Leadership(Lock):
    __doc__ = aio.Leadership.__doc__
    proclaim = _blocking(aio.Leadership.proclaim)
    resign = _blocking(aio.Leadership.resign)


class Observer(_Wrapper[aio.Observer], _Iterator[Leader | None]):
    __doc__ = aio.Observer.__doc__
    close = _plain(aio.Observer.close)


class Election(_Wrapper[aio.Election]):
    __doc__ = aio.Election.__doc__
    campaign = _opening(aio.Election.campaign, Leadership)
    leader = _blocking(aio.Election.leader)

    def observe(self) -> Observer:
        """Follows the leader. This makes no call until it is iterated."""
        return Observer(self._inner.observe())


class Index(_Wrapper[aio.Index]):
    __doc__ = aio.Index.__doc__
    create = _blocking(aio.Index.create)
    status = _blocking(aio.Index.status)
    wait_until_ready = _blocking(aio.Index.wait_until_ready)
    drop = _blocking(aio.Index.drop)
    query = _blocking(aio.Index.query)
    query_page = _blocking(aio.Index.query_page)


class TextIndex(_Wrapper[aio.TextIndex]):
    __doc__ = aio.TextIndex.__doc__
    create = _blocking(aio.TextIndex.create)
    status = _blocking(aio.TextIndex.status)
    wait_until_ready = _blocking(aio.TextIndex.wait_until_ready)
    drop = _blocking(aio.TextIndex.drop)
    search = _blocking(aio.TextIndex.search)
    rebuild = _blocking(aio.TextIndex.rebuild)
    wait_until_rebuilt = _blocking(aio.TextIndex.wait_until_rebuilt)


class Counters(_Wrapper[aio.Counters]):
    __doc__ = aio.Counters.__doc__
    add = _blocking(aio.Counters.add)
    reset = _blocking(aio.Counters.reset)
    get = _blocking(aio.Counters.get)
    list = _blocking(aio.Counters.list)
    list_page = _blocking(aio.Counters.list_page)
    merge = _blocking(aio.Counters.merge)
    drop = _blocking(aio.Counters.drop)

    def merge_from(self, other: Self) -> int:
        """Merges the whole collection of another cluster into this one. Raises as `list` and `merge`."""
        return finish(self._inner.merge_from(other._inner))


class SeriesCollection(_Wrapper[aio.SeriesCollection]):
    __doc__ = aio.SeriesCollection.__doc__
    append = _blocking(aio.SeriesCollection.append)
    query = _blocking(aio.SeriesCollection.query)
    query_page = _blocking(aio.SeriesCollection.query_page)
    delete = _blocking(aio.SeriesCollection.delete)
    set_retention = _blocking(aio.SeriesCollection.set_retention)
    drop = _blocking(aio.SeriesCollection.drop)


class Databases(_Wrapper[aio.Databases]):
    __doc__ = aio.Databases.__doc__
    create = _blocking(aio.Databases.create)
    list = _blocking(aio.Databases.list)
    info = _blocking(aio.Databases.info)
    drop = _blocking(aio.Databases.drop)
    undrop = _blocking(aio.Databases.undrop)
    move = _blocking(aio.Databases.move)
    configure = _blocking(aio.Databases.configure)


class Transaction(_Wrapper[aio.Transaction], Proxy):
    __doc__ = aio.Transaction.__doc__
    get = _blocking(aio.Transaction.get)
    get_int = _blocking(aio.Transaction.get_int)
    scan = _blocking(aio.Transaction.scan)
    count = _blocking(aio.Transaction.count)
    query = _blocking(aio.Transaction.query)
    search = _blocking(aio.Transaction.search)
    put = _plain(aio.Transaction.put)
    add = _plain(aio.Transaction.add)
    delete = _plain(aio.Transaction.delete)
    delete_range = _plain(aio.Transaction.delete_range)
    add_to_counter = _plain(aio.Transaction.add_to_counter)
    append_samples = _plain(aio.Transaction.append_samples)


class _ClientOnThreads(aio.Client):
    _runtime = Threads


class Client(_Wrapper[aio.Client]):
    """A connection to one cluster, which threads may share.

    `endpoints` are HOST:PORT, as a list or separated by commas. One that answers is enough. `timeout` limits each call
    with its retries, in seconds. `certs` turns TLS on: a directory with ca.crt and, to sign in by certificate, tls.crt
    and tls.key. `read_from` sends reads to the "leader", to the first of the "endpoints" that works, or to all members
    in turn ("spread"). All calls go to `database`. Raises `ConnectError`.
    """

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
        inner = _ClientOnThreads(
            endpoints,
            timeout=timeout,
            certs=certs,
            user=user,
            password=password,
            read_from=read_from,
            database=database,
        )
        super().__init__(finish(inner.connect()))

    scan = _opening(aio.Client.scan, Scan)
    count = _blocking(aio.Client.count)
    trees = _blocking(aio.Client.trees)
    list_values = _opening(aio.Client.list_values, Values)
    lifetime = _blocking(aio.Client.lifetime)
    put = _blocking(aio.Client.put)
    delete = _blocking(aio.Client.delete)
    delete_range = _blocking(aio.Client.delete_range)
    txn = _blocking(aio.Client.txn)
    session = _opening(aio.Client.session, Session)
    watch = _opening(aio.Client.watch, Watch)
    lease = _opening(aio.Client.lease, Lease)
    describe_lease = _blocking(aio.Client.describe_lease)
    revoke_lease = _blocking(aio.Client.revoke_lease)
    list_leases = _blocking(aio.Client.list_leases)
    lock = _opening(aio.Client.lock, Lock)
    contenders = _blocking(aio.Client.contenders)
    list_indexes = _blocking(aio.Client.list_indexes)
    list_text_indexes = _blocking(aio.Client.list_text_indexes)
    list_counter_collections = _blocking(aio.Client.list_counter_collections)
    list_series_collections = _blocking(aio.Client.list_series_collections)
    status = _blocking(aio.Client.status)
    who_am_i = _blocking(aio.Client.who_am_i)
    close = _blocking(aio.Client.close)

    @overload
    def get(self, tree: str, key: Data) -> kv.Entry | None: ...
    @overload
    def get[T](self, tree: str, key: Data, *, default: T) -> kv.Entry | T: ...
    def get(self, tree: str, key: Data, *, default: object = NO_DEFAULT) -> object:
        """Reads one key, linearizably. Raises `ReadError`, with the reason "no_such_tree" if the tree is missing.

        If `default` is given, it is returned for a missing key and for a missing tree.
        """
        return finish(self._inner.get(tree, key, default=default))

    def run[T](self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Runs `function` as a serializable transaction, again after each conflict, and commits it exactly once.

        No attempt begins after `timeout` seconds, by default the client's. Raises `NotCommitted`, `OutcomeUnknown`,
        or the function's own exception, after which nothing commits. It fails with "unawaited_work" if the function
        returns before a task, a thread or a coroutine that uses the transaction.
        """

        async def attempt(txn: aio.Transaction) -> T:
            result = function(Transaction(txn))
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("the blocking client cannot run an `async def`; use `calamus_client.aio`")
            return result

        return finish(self._inner.run(attempt, timeout=timeout))

    def databases(self) -> Databases:
        """Manages the named databases, if this is a client of "default". This makes no call."""
        return Databases(self._inner.databases())

    def election(self, tree: str, name: Data) -> Election:
        """The election `name`, whose keys are in `tree`. This makes no call."""
        return Election(self._inner.election(tree, name))

    def index(self, tree: str, name: str) -> Index:
        """The secondary index `name` of `tree`. This makes no call."""
        return Index(self._inner.index(tree, name))

    def text_index(self, tree: str, name: str) -> TextIndex:
        """The text index `name` of `tree`. This makes no call."""
        return TextIndex(self._inner.text_index(tree, name))

    def counters(self, collection: str) -> Counters:
        """A collection of counters, which its first add creates. This makes no call."""
        return Counters(self._inner.counters(collection))

    def series(self, collection: str) -> SeriesCollection:
        """A collection of time series, which its first append creates. This makes no call."""
        return SeriesCollection(self._inner.series(collection))

    def with_max_age(self, seconds: float) -> Self:
        """A view whose gets, scans, counts and lists may miss the commits of the last `seconds`, except this client's.

        A replica can answer those by itself. The view shares the connections, so closing it closes the client.
        """
        view = copy.copy(self)
        view._inner = self._inner.with_max_age(seconds)
        return view

    def local(self, at_least: Position | None = None) -> Self:
        """As `with_max_age`, but the view reads whatever a node has, once that includes `at_least`."""
        view = copy.copy(self)
        view._inner = self._inner.local(at_least)
        return view

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def transactional[**P, T](
    function: Callable[Concatenate[Transaction, P], T],
) -> Callable[Concatenate[Client | Transaction, P], T]:
    """Lets a function take a client, for a `Client.run` of its own, or a transaction, which it joins."""

    @functools.wraps(function)
    def call(target: Client | Transaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if isinstance(target, Transaction):
            return function(target, *args, **kwargs)
        if not isinstance(target, Client):
            raise TypeError(f"the first argument is {target!r}; give a blocking Client or Transaction")
        return target.run(lambda txn: function(txn, *args, **kwargs))

    return call
