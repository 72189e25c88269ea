"""Collections of time series."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from .._reads import Reader
from .._retry import to_committed, write_once, write_repeatable
from .._types import check_limit, to_operation
from ..v1 import kv_pb2 as kv
from ..v1 import series_pb2 as pb
from ..v1.transactions_pb2 import Extension
from .notices import warn_once
from .samples import Series, check, from_message, split

# A name, the values of some labels, or a label with an operator and a value.
type Matcher = str | Mapping[str, str] | tuple[str, Literal["=", "!=", "=~", "!~"], str]
type Resolution = Literal["samples", "hours", "days", "labels"]

OPERATORS = {
    "=": pb.LabelMatcher.OPERATOR_EQUAL,
    "!=": pb.LabelMatcher.OPERATOR_NOT_EQUAL,
    "=~": pb.LabelMatcher.OPERATOR_MATCHES,
    "!~": pb.LabelMatcher.OPERATOR_NOT_MATCHES,
}
RESOLUTIONS = {
    "samples": pb.QuerySeriesRequest.RESOLUTION_SAMPLES,
    "hours": pb.QuerySeriesRequest.RESOLUTION_HOURS,
    "days": pb.QuerySeriesRequest.RESOLUTION_DAYS,
    "labels": pb.QuerySeriesRequest.RESOLUTION_LABELS,
}
# A larger append gets a call of its own, so that it does not delay the shared stream.
STREAMED_BYTES = 16 << 10


@dataclass(frozen=True)
class SeriesPage:
    """A part of the answer to a query. Its last series may continue on the next page."""

    series: list[Series]
    next_page: bytes
    """Pass it as `page` to continue. Empty after the last page."""


class SeriesCollection:
    """A collection of time series, whose times are milliseconds since 1970. Created by `Client.series`."""

    def __init__(self, reader: Reader, name: str) -> None:
        self._reader, self._name = reader, name
        self._nodes, self._timeout = reader.nodes, reader.timeout

    async def append(self, *series: Series) -> int:
        """Writes samples in any order and number. Returns how many were left out as older than the retention.

        Raises as `Client.txn`. Beyond 10,000 series, 100,000 samples or about 2 MiB, earlier parts then stay written.
        The last write for a time wins, so it is safe to repeat.
        """
        for one in series:
            check(one)
        too_old = 0
        for part in split(series):
            done = await self._append(pb.AppendSamplesRequest(collection=self._name, series=part))
            too_old += done.too_old
            if done.HasField("expired_before_ms"):
                warn_once(
                    f"a much newer sample has made all samples of {self._name!r} before {done.expired_before_ms} ms "
                    "expire; a longer retention brings them back within an hour"
                )
        return too_old

    async def query(
        self,
        *matchers: Matcher,
        start_ms: int | None = None,
        end_ms: int | None = None,
        resolution: Resolution = "samples",
        limit: int | None = None,
    ) -> list[Series]:
        """Reads the series for which all matchers hold, from `start_ms` to before `end_ms`. Raises `ReadError`.

        A matcher is the value of "__name__", a dict of labels, or a tuple such as ("room", "=~", "a.*"). `limit` counts
        samples, rollups or sets of labels. Each page comes from a snapshot of its own.
        """
        found: list[Series] = []
        token = b""
        while True:
            page = await self.query_page(
                *matchers, start_ms=start_ms, end_ms=end_ms, resolution=resolution, limit=limit, page=token
            )
            for series in page.series:
                if limit is not None:
                    limit -= max(len(series.samples), len(series.rollups), 1)
                _join(found, series)
            token = page.next_page
            if not token or limit == 0:
                return found

    async def query_page(
        self,
        *matchers: Matcher,
        start_ms: int | None = None,
        end_ms: int | None = None,
        resolution: Resolution = "samples",
        limit: int | None = None,
        page: bytes = b"",
    ) -> SeriesPage:
        """As `query`, for about 1 MiB at most."""
        check_limit(limit)
        if resolution not in RESOLUTIONS:
            raise ValueError(f'there is no resolution {resolution!r}; give "samples", "hours", "days" or "labels"')
        selection = self._select(matchers, start_ms, end_ms)
        request = pb.QuerySeriesRequest(selection=selection, resolution=RESOLUTIONS[resolution], limit=limit, page=page)
        response = await self._reader.call("TimeSeries/Query", request, pb.QuerySeriesResponse)
        return SeriesPage([from_message(series) for series in response.series], response.next_page)

    async def delete(
        self,
        *matchers: Matcher,
        start_ms: int | None = None,
        end_ms: int | None = None,
        allow_unknown_labels: bool = False,
    ) -> int:
        """Deletes the samples that `query` would return, corrects their rollups, and returns their number.

        Raises as `Client.txn`, and earlier parts then stay deleted. If a matcher such as ("cty", "!=", "Oslo") holds
        only because no series has its label, it fails with "bad_query", unless `allow_unknown_labels` is set.
        """
        selection = self._select(matchers, start_ms, end_ms)
        request = pb.DeleteSamplesRequest(selection=selection, allow_unknown_labels=allow_unknown_labels)
        deleted = 0
        while True:
            part = await write_once(self._nodes, self._timeout, "TimeSeries/Delete", request, pb.DeleteSamplesResponse)
            self._nodes.note_own_txn(part.txn.txn_id)
            deleted += part.deleted
            if part.unknown_labels and not allow_unknown_labels:
                warn_once(f"a delete names labels that no series of {self._name!r} has: {list(part.unknown_labels)}")
            if not part.next_page:
                return deleted
            request.page = part.next_page

    async def set_retention(
        self, *, samples: float | None = None, rollups: float | None = None, at_once: bool = False
    ) -> pb.SeriesCollection:
        """Keeps samples and rollups for so many seconds, or for ever with None. Raises as `Client.txn`.

        The result's `removal` counts what a shorter retention hides. During its `grace` of an hour, a longer retention
        brings that data back. `at_once` frees the space now instead.
        """
        retention = pb.SeriesRetention(samples_ms=_to_kept_ms(samples), rollups_ms=_to_kept_ms(rollups))
        request = pb.SetRetentionRequest(collection=self._name, retention=retention, at_once=at_once)
        return await write_once(self._nodes, self._timeout, "TimeSeries/SetRetention", request, pb.SeriesCollection)

    async def drop(self) -> bool:
        """Drops the collection with all its data, and returns whether it existed. Raises as `Client.txn`."""
        request = pb.DropSeriesCollectionRequest(collection=self._name)
        done = await write_once(
            self._nodes, self._timeout, "TimeSeries/DropCollection", request, pb.DropSeriesCollectionResponse
        )
        return done.dropped

    async def _append(self, request: pb.AppendSamplesRequest) -> pb.AppendSamplesResponse:
        if request.ByteSize() <= STREAMED_BYTES:
            txn = kv.TxnRequest(operations=[to_operation(Extension(append_samples=request))])
            response = await write_repeatable(self._nodes, self._timeout, "Kv/Txn", txn, kv.TxnResponse)
            committed = to_committed(self._nodes, response)
            return pb.AppendSamplesResponse.FromString(committed._of_layer(0))
        done = await write_repeatable(
            self._nodes, self._timeout, "TimeSeries/Append", request, pb.AppendSamplesResponse
        )
        self._nodes.note_own_txn(done.txn.txn_id)
        return done

    def _select(self, matchers: Iterable[Matcher], start_ms: int | None, end_ms: int | None) -> pb.SeriesSelection:
        selection = pb.SeriesSelection(collection=self._name, start_ms=start_ms, end_ms=end_ms)
        for matcher in matchers:
            selection.matchers.extend(_to_messages(matcher))
        return selection


def _to_messages(matcher: Matcher) -> list[pb.LabelMatcher]:
    match matcher:
        case str():
            return [pb.LabelMatcher(name="__name__", value=matcher)]
        # protobuf would take None as empty, which selects all series without that label.
        case Mapping() if None not in matcher.values():
            return [pb.LabelMatcher(name=name, value=value) for name, value in matcher.items()]
        case (str(name), str(operator), str(value)) if operator in OPERATORS:
            return [pb.LabelMatcher(name=name, operator=OPERATORS[operator], value=value)]
    raise ValueError(
        f'{matcher!r} is no matcher; give a name, a dict of texts, or a tuple like ("room", "!=", "attic")'
    )


def _to_kept_ms(seconds: float | None) -> int:
    if seconds is None:
        return 0
    if not 0 < seconds < 1e15:
        raise ValueError(f"the retention {seconds} is out of range; give a positive number of seconds, or None")
    return math.ceil(seconds * 1000)


def _join(found: list[Series], series: Series) -> None:
    """Adds a series, which may continue the last one."""
    if found and found[-1].labels == series.labels:
        found[-1].samples.extend(series.samples)
        found[-1].rollups.extend(series.rollups)
    else:
        found.append(series)
