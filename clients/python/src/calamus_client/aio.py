"""The client for asyncio. Errors, results, `op` and `guard` are those of `calamus_client`."""

import functools
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate

from ._client import Client
from ._databases import Databases
from ._election import Election, Leadership, Observer
from ._layers.counters import Counters
from ._layers.indexes import Index, TextIndex
from ._layers.series import SeriesCollection
from ._lease import Lease
from ._lock import Lock
from ._reads import Scan, Values
from ._run.transaction import Transaction
from ._session import Session
from ._watch import Watch

__all__ = [
    "Client",
    "Counters",
    "Databases",
    "Election",
    "Index",
    "Leadership",
    "Lease",
    "Lock",
    "Observer",
    "Scan",
    "SeriesCollection",
    "Session",
    "TextIndex",
    "Transaction",
    "Values",
    "Watch",
    "transactional",
]


def transactional[**P, T](
    function: Callable[Concatenate[Transaction, P], Awaitable[T]],
) -> Callable[Concatenate[Client | Transaction, P], Coroutine[Any, Any, T]]:
    """Lets a function take a client, for a `Client.run` of its own, or a transaction, which it joins."""

    @functools.wraps(function)
    async def call(target: Client | Transaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if isinstance(target, Transaction):
            return await function(target, *args, **kwargs)
        if not isinstance(target, Client):
            raise TypeError(f"the first argument is {target!r}; give a Client or Transaction of `calamus_client.aio`")
        return await target.run(lambda txn: function(txn, *args, **kwargs))

    return call
