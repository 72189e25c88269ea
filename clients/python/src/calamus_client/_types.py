"""Values that several parts share."""

import math
import re
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, Self

from .v1 import kv_pb2 as kv
from .v1.counters_pb2 import Counter
from .v1.indexes_pb2 import IndexPage
from .v1.series_pb2 import AppendSamplesResponse
from .v1.text_pb2 import TextMatches
from .v1.transactions_pb2 import Extension

# The `layer` of an operation that holds an `Extension`.
EXTENSION_LAYER = "calamus.v1"

# A key or a value. Text is stored as UTF-8.
type Data = bytes | str


class _Omitted(bytes):
    """Empty, but distinct from an empty argument."""


# The default bound of a delete. With None as the default, a variable that is None would delete all keys.
OMITTED = _Omitted()


def required[T](name: str, value: T) -> T:
    """protobuf would take None as 0, false or empty, and the call would succeed with that."""
    if value is None:
        raise TypeError(f"`{name}` is None, but the call needs it; give a value")
    return value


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


def range_to_delete(prefix: Data, start: Data, end: Data | None) -> kv.Range:
    for name, bound in (("prefix", prefix), ("start", start)):
        if bound is not OMITTED and bound in ("", b""):
            warnings.warn(f"`{name}` is empty, so it does not limit the keys to delete", stacklevel=3)
    return to_range(prefix, start, end)


def to_ttl_ms(seconds: float) -> int:
    """Rounds up, so that nothing expires early. The node refuses a time outside its limits."""
    if not 0 <= seconds < 1e15:
        raise ValueError(f"the ttl {seconds} is out of range; give a positive number of seconds")
    return math.ceil(seconds * 1000)


def to_operation(extension: Extension) -> kv.Operation:
    return kv.Operation(layer=kv.LayerOperation(layer=EXTENSION_LAYER, request=extension.SerializeToString()))


def check_limit(limit: int | None) -> None:
    if limit is not None and limit < 1:
        raise ValueError(f"the limit {limit} is below 1; omit it to read the whole range")


class AnyLease(Protocol):
    """A `Lease` of either form of the client."""

    @property
    def id(self) -> int: ...


@dataclass(frozen=True)
class Lifetime:
    """How long a key lasts."""

    exists: bool
    remaining: float | None
    """Seconds. None if the key is missing or has no lifetime. A lease does not count as one."""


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

    def index_page(self, operation: int) -> IndexPage:
        """The result of the `op.query_index` at this index."""
        return IndexPage.FromString(self._of_layer(operation))

    def text_matches(self, operation: int) -> TextMatches:
        """The result of the `op.search_text` at this index."""
        return TextMatches.FromString(self._of_layer(operation))

    def counter_value(self, operation: int) -> int:
        """The value after the `op.add_to_counter` at this index, or before the `op.reset_counter`."""
        return int(Counter.FromString(self._of_layer(operation)).value)

    def samples_too_old(self, operation: int) -> int:
        """How many samples the `op.append_samples` at this index left out as older than the retention."""
        return AppendSamplesResponse.FromString(self._of_layer(operation)).too_old

    def _of_layer(self, operation: int) -> bytes:
        result = self.results[operation]
        if not result.HasField("layer"):
            raise ValueError(f"operation {operation} is not one of a layer; read `results[{operation}]`")
        return result.layer.response
