"""The data of time series, and its division into requests."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from .._types import required
from ..v1 import series_pb2 as pb

# The node's limits for one append.
APPEND_SERIES = 10_000
APPEND_SAMPLES = 100_000
# The size at which an append takes no further series.
APPEND_BYTES = 2 << 20


@dataclass(frozen=True)
class Series:
    """A set of labels with some of its data."""

    labels: dict[str, str]
    """By convention, "__name__" names what is measured. An empty value is the same as no label."""
    samples: list[tuple[int, float]] = field(default_factory=list)
    """Pairs of a time, in milliseconds since 1970, and a value."""
    rollups: list[pb.Rollup] = field(default_factory=list)
    """From a query for hours or days. Each has `start_ms`, `count`, `sum`, `minimum`, `maximum` and `variance`."""


def check(series: Series) -> None:
    """Refuses what an append would leave out."""
    if series.rollups:
        raise ValueError(f"the series {series.labels} has rollups, which cannot be appended; query its samples")
    for name, value in series.labels.items():
        required(f"labels[{name!r}]", value)


def to_message(series: Series) -> pb.Series:
    check(series)
    # An iterator can be read only once.
    samples = list(series.samples)
    return pb.Series(
        labels=[pb.SeriesLabel(name=name, value=value) for name, value in series.labels.items()],
        times_ms=[time_ms for time_ms, _ in samples],
        values=[value for _, value in samples],
    )


def from_message(series: pb.Series) -> Series:
    labels = {label.name: label.value for label in series.labels}
    return Series(labels, list(zip(series.times_ms, series.values, strict=True)), list(series.rollups))


def split(all_series: Iterable[Series]) -> Iterator[list[pb.Series]]:
    """Yields parts that each fit into one append. They keep the order, because the last write for a time wins."""
    part: list[pb.Series] = []
    samples = size = 0
    for series in all_series:
        for start in range(0, len(series.samples), APPEND_SAMPLES):
            piece = to_message(Series(series.labels, series.samples[start : start + APPEND_SAMPLES]))
            is_full = len(part) == APPEND_SERIES or size >= APPEND_BYTES
            if is_full or samples + len(piece.values) > APPEND_SAMPLES:
                yield part
                part = []
                samples = size = 0
            part.append(piece)
            samples += len(piece.values)
            size += piece.ByteSize()
    if part:
        yield part
