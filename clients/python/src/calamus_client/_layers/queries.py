"""Queries of secondary indexes and of text indexes."""

import json
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import TypedDict

from .._types import check_limit, required
from ..v1.indexes_pb2 import IndexBound, IndexPage, IndexQuery
from ..v1.kv_pb2 import Entry
from ..v1.text_pb2 import TextQuery
from ..v1.transactions_pb2 import SnapshotResponse
from .notices import warn_once

PAGE_DOCUMENTS = 1000


@dataclass(frozen=True)
class RawJson:
    """The JSON text of a value in a query, such as `RawJson("null")`. The node checks it."""

    text: str


type IndexValue = bool | int | float | str | RawJson | None


class QueryOptions(TypedDict, total=False):
    """The keyword arguments of a query. `Index.query` explains them."""

    at_least: IndexValue
    above: IndexValue
    at_most: IndexValue
    below: IndexValue
    reverse: bool
    limit: int | None
    keys_only: bool
    page: bytes


class SearchOptions(TypedDict, total=False):
    """The keyword arguments of a search. `TextIndex.search` explains them."""

    limit: int
    offset: int
    keys_only: bool
    plain: bool


def to_search(
    tree: str, index: str, query: str, *, limit: int = 10, offset: int = 0, keys_only: bool = False, plain: bool = False
) -> TextQuery:
    check_limit(limit)
    required("query", query)
    if plain:
        words = re.findall(r'[^\s"“”„*]+', query)
        query = " ".join(f'"{word}"' for word in words)
    return TextQuery(tree=tree, index=index, query=query, limit=limit, offset=offset, keys_only=keys_only)


def to_query(
    tree: str,
    index: str,
    equal: Iterable[IndexValue],
    *,
    at_least: IndexValue = None,
    above: IndexValue = None,
    at_most: IndexValue = None,
    below: IndexValue = None,
    reverse: bool = False,
    limit: int | None = None,
    keys_only: bool = False,
    page: bytes = b"",
) -> IndexQuery:
    """The message that asks for one page."""
    check_limit(limit)
    return IndexQuery(
        tree=tree,
        index=index,
        equal=[_to_json(value) for value in equal],
        lower=_to_bound(at_least, above, "`at_least` and `above`"),
        upper=_to_bound(at_most, below, "`at_most` and `below`"),
        reverse=reverse,
        limit=min(limit or PAGE_DOCUMENTS, PAGE_DOCUMENTS),
        keys_only=keys_only,
        page=page,
    )


async def read_all(
    query: IndexQuery, limit: int | None, read_page: Callable[[IndexQuery], Awaitable[IndexPage | SnapshotResponse]]
) -> list[Entry]:
    found: list[Entry] = []
    while True:
        page = await read_page(query)
        found.extend(page.entries)
        for warning in page.warnings:
            warn_once(warning)
        if not page.next_page or len(found) == limit:
            return found
        query.page = page.next_page
        if limit is not None:
            query.limit = min(limit - len(found), PAGE_DOCUMENTS)


def _to_json(value: IndexValue) -> str:
    if isinstance(value, RawJson):
        return value.text
    if not isinstance(value, int | float | str | None):
        raise TypeError(
            f"an index holds no {type(value).__name__}; give None, a bool, a number or a str for each field"
        )
    return json.dumps(value, ensure_ascii=False)


def _to_bound(inclusive: IndexValue, exclusive: IndexValue, names: str) -> IndexBound | None:
    if inclusive is not None and exclusive is not None:
        raise ValueError(f"a query cannot have both {names}; give one of them")
    if inclusive is not None:
        return IndexBound(value=_to_json(inclusive))
    if exclusive is not None:
        return IndexBound(value=_to_json(exclusive), exclusive=True)
    return None
