"""The client of Calamus, a replicated transactional key/value database."""

from . import guard, op
from ._client import Client, Scan
from ._errors import CalamusError, ConnectError, NotCommitted, OutcomeUnknown, PositionLost, ReadError
from ._session import Session
from ._types import Committed, Position
from ._watch import Change, Watch, WatchedTxn
from .v1.kv_pb2 import Entry

__all__ = [
    "CalamusError",
    "Change",
    "Client",
    "Committed",
    "ConnectError",
    "Entry",
    "NotCommitted",
    "OutcomeUnknown",
    "Position",
    "PositionLost",
    "ReadError",
    "Scan",
    "Session",
    "Watch",
    "WatchedTxn",
    "guard",
    "op",
]
