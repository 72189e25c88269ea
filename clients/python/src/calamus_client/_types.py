"""Values that several parts share."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self, TypeAlias

from .v1 import kv_pb2 as kv

# A key or a value. Text is stored as UTF-8.
Data: TypeAlias = bytes | str


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if not isinstance(data, bytes):
        # protobuf would take None as empty.
        raise TypeError(f"a key or value is bytes or str, not {type(data).__name__}; encode it first")
    return data


def to_range(prefix: Data, start: Data, end: Data | None) -> kv.Range:
    if end is not None and not end:
        raise ValueError("`end` is empty, which a node would take as no upper bound; omit it if you mean that")
    return kv.Range(prefix=to_bytes(prefix), start=to_bytes(start), end=to_bytes(end or b""))


@dataclass(frozen=True)
class Position:
    """The point just after a transaction. It prints as DATABASE/TIMELINE/TXN, which `parse` reads back."""

    txn_id: int
    timeline: int = 0
    """Each restore starts a new timeline. 0 for the cluster's current one."""
    database_id: str = ""
    """Empty for the cluster's current database."""

    def __str__(self) -> str:
        return f"{self.database_id}/{self.timeline}/{self.txn_id}"

    @classmethod
    def parse(cls, text: str) -> Self:
        match = re.fullmatch(r"([0-9a-fA-F]{32}|)/([0-9]+)/([0-9]+)", text.strip())
        if not match:
            raise ValueError(f"{text!r} is not DATABASE/TIMELINE/TXN; pass what `str(position)` returned")
        return cls(int(match[3]), int(match[2]), match[1])


@dataclass(frozen=True)
class Committed:
    """The response to a transaction. Failed guards are no error."""

    guards_held: bool
    """False if `otherwise` ran."""
    position: Position | None
    """None if the transaction changed nothing."""
    results: Sequence[kv.OperationResult]
    """One for each operation that ran, such as `results[0].add.value`."""
    results_dropped: bool
    """A retry in a session returned no results, because they were too large to store."""
