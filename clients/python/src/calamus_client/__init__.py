"""The client of Calamus, a replicated transactional key/value database. `calamus_client.aio` is for asyncio."""

from . import aio, guard, op
from ._blocking import (
    Client,
    Counters,
    Databases,
    Election,
    Index,
    Leadership,
    Lease,
    Lock,
    Observer,
    Scan,
    SeriesCollection,
    Session,
    TextIndex,
    Transaction,
    Values,
    Watch,
    transactional,
)
from ._election import Leader
from ._errors import CalamusError, ConnectError, LockTimeout, NotCommitted, OutcomeUnknown, PositionLost, ReadError
from ._layers.counters import Counter, CounterCell, CounterPage
from ._layers.indexes import descending
from ._layers.queries import RawJson
from ._layers.samples import Series
from ._layers.series import SeriesPage
from ._lease import LeaseInfo
from ._lock import Contender
from ._types import Committed, Lifetime, Position
from ._watch import Change, WatchedTxn
from .v1.databases_pb2 import DatabaseInfo, DatabaseSource, DatabaseState, EtcdRoutes
from .v1.indexes_pb2 import IndexPage, IndexStatus
from .v1.kv_pb2 import Entry, KeyValues
from .v1.series_pb2 import Rollup
from .v1.text_pb2 import TextMatches

__all__ = [
    "CalamusError",
    "Change",
    "Client",
    "Committed",
    "ConnectError",
    "Contender",
    "Counter",
    "CounterCell",
    "CounterPage",
    "Counters",
    "DatabaseInfo",
    "DatabaseSource",
    "DatabaseState",
    "Databases",
    "Election",
    "Entry",
    "EtcdRoutes",
    "Index",
    "IndexPage",
    "IndexStatus",
    "KeyValues",
    "Leader",
    "Leadership",
    "Lease",
    "LeaseInfo",
    "Lifetime",
    "Lock",
    "LockTimeout",
    "NotCommitted",
    "Observer",
    "OutcomeUnknown",
    "Position",
    "PositionLost",
    "RawJson",
    "ReadError",
    "Rollup",
    "Scan",
    "Series",
    "SeriesCollection",
    "SeriesPage",
    "Session",
    "TextIndex",
    "TextMatches",
    "Transaction",
    "Values",
    "Watch",
    "WatchedTxn",
    "aio",
    "descending",
    "guard",
    "op",
    "transactional",
]
