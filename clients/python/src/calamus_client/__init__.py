"""The client of Calamus, a replicated transactional key/value database. `calamus_client.aio` is for asyncio."""

from . import aio, guard, op
from ._blocking import (
    Client,
    Election,
    Leadership,
    Lease,
    Lock,
    Observer,
    Scan,
    Session,
    Transaction,
    Values,
    Watch,
    transactional,
)
from ._election import Leader
from ._errors import CalamusError, ConnectError, LockTimeout, NotCommitted, OutcomeUnknown, PositionLost, ReadError
from ._lease import LeaseInfo
from ._lock import Contender
from ._types import Committed, Lifetime, Position
from ._watch import Change, WatchedTxn
from .v1.kv_pb2 import Entry, KeyValues

__all__ = [
    "CalamusError",
    "Change",
    "Client",
    "Committed",
    "ConnectError",
    "Contender",
    "Election",
    "Entry",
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
    "ReadError",
    "Scan",
    "Session",
    "Transaction",
    "Values",
    "Watch",
    "WatchedTxn",
    "aio",
    "guard",
    "op",
    "transactional",
]
