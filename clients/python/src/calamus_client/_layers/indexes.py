"""Secondary indexes and text indexes."""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar, Unpack

from .._errors import Failure, ReadError
from .._io import left
from .._reads import Reader
from .._retry import write_once, write_repeatable
from ..v1 import indexes_pb2 as indexes
from ..v1 import text_pb2 as text
from ..v1.indexes_pb2 import IndexField, IndexPage, IndexStatus
from ..v1.kv_pb2 import Entry
from .queries import IndexValue, QueryOptions, read_all, to_query, to_search

FIRST_PAUSE_SECONDS = 0.005
MAX_PAUSE_SECONDS = 0.2


def descending(path: str) -> IndexField:
    """A field for `Index.create` whose greater values come first."""
    return IndexField(path=path, descending=True)


async def list_indexes(reader: Reader, tree: str) -> list[indexes.Index]:
    listed = await reader.call("Indexes/List", indexes.ListIndexesRequest(tree=tree), indexes.ListIndexesResponse)
    # An index that was listed as ready must be ready for the next query too.
    reader.nodes.note_own_txn(listed.read_point.txn_id)
    return list(listed.indexes)


async def list_text_indexes(reader: Reader, tree: str) -> list[text.TextIndex]:
    listed = await reader.call("TextIndexes/List", indexes.ListIndexesRequest(tree=tree), text.ListTextIndexesResponse)
    reader.nodes.note_own_txn(listed.read_point.txn_id)
    return list(listed.indexes)


class _AnyIndex(ABC):
    _service: ClassVar[str]

    def __init__(self, reader: Reader, tree: str, name: str) -> None:
        self._reader, self._tree, self._name = reader, tree, name
        self._nodes, self._timeout = reader.nodes, reader.timeout

    async def status(self) -> IndexStatus | None:
        """Has `state`, such as `IndexStatus.STATE_READY`. None if the index is missing. Raises `ReadError`."""
        return await self._status(self._reader)

    async def wait_until_ready(self, timeout: float = math.inf) -> IndexStatus:
        """Waits until the index answers queries, at most for `timeout` seconds.

        Raises `ReadError`, with the reason "index_not_ready" if the build has failed, "no_such_index" or "timeout".
        """
        return await self._wait(timeout, of_rebuild=False)

    async def _wait(self, timeout: float, of_rebuild: bool) -> IndexStatus:
        end = time.monotonic() + timeout
        exact = Reader(self._nodes, self._timeout)
        pause = FIRST_PAUSE_SECONDS
        while True:
            status = await self._status(exact, of_rebuild)
            if status is None:
                raise self._error("no_such_index", "does not exist; create it")
            if status.state == IndexStatus.STATE_READY:
                return status
            if status.state == IndexStatus.STATE_FAILED:
                raise self._error("index_not_ready", f"could not be built: {status.failure}")
            if not left(end):
                raise self._error(
                    "timeout", f"is built for {status.built_keys} of {status.tree_keys} keys; wait longer"
                )
            await self._nodes.io.sleep(min(pause, left(end)))
            pause = min(pause * 2, MAX_PAUSE_SECONDS)

    async def drop(self) -> bool:
        """Drops the index, and returns whether it existed. The documents stay. Raises as `Client.txn`."""
        request = indexes.DropIndexRequest(tree=self._tree, name=self._name)
        done = await write_once(self._nodes, self._timeout, f"{self._service}/Drop", request, indexes.DropIndexResponse)
        return done.dropped

    @abstractmethod
    async def _list(self, reader: Reader) -> Sequence[indexes.Index | text.TextIndex]: ...

    async def _status(self, reader: Reader, of_rebuild: bool = False) -> IndexStatus | None:
        for index in await self._list(reader):
            if index.definition.tree != self._tree or index.definition.name != self._name:
                continue
            if of_rebuild and isinstance(index, text.TextIndex) and index.HasField("rebuild"):
                return index.rebuild
            return index.status
        return None

    def _error(self, reason: str, what: str) -> ReadError:
        message = f"the index {self._name!r} of the tree {self._tree!r} {what}"
        return Failure(reason, message, retryable=False).to(ReadError)


class Index(_AnyIndex):
    """A secondary index on fields of a tree's JSON documents. Created by `Client.index`."""

    _service = "Indexes"

    async def create(
        self,
        *fields: str | IndexField,
        unique: bool = False,
        skip_other_values: bool = False,
        upgrade_format: bool = False,
    ) -> IndexStatus:
        """Creates the index on paths such as "address.city" or `descending("size")`. It is built in the background.

        `skip_other_values` leaves out values that are not JSON objects, whose puts otherwise fail. In a database from
        version 0.1, the first index needs an upgrade or `upgrade_format`. Neither can be undone.
        Raises as `Client.txn`, and is safe to repeat.
        """
        definition = indexes.IndexDefinition(
            tree=self._tree,
            name=self._name,
            fields=[IndexField(path=field) if isinstance(field, str) else field for field in fields],
            unique=unique,
            skip_other_values=skip_other_values,
        )
        request = indexes.CreateIndexRequest(definition=definition, upgrade_format=upgrade_format)
        created = await write_repeatable(self._nodes, self._timeout, "Indexes/Create", request, indexes.Index)
        return created.status

    async def query(self, *equal: IndexValue, **options: Unpack[QueryOptions]) -> list[Entry]:
        """Reads the documents whose leading fields have the values `equal`, where None is null. Raises `ReadError`.

        `at_least` or `above`, and `at_most` or `below`, limit the next field unless they are None. `reverse`, `limit`
        and `keys_only` are as in a scan. Each page comes from a snapshot of its own. Its `warnings` are logged.
        """
        query = to_query(self._tree, self._name, equal, **options)
        return await read_all(query, options.get("limit"), self._read_page)

    async def query_page(self, *equal: IndexValue, **options: Unpack[QueryOptions]) -> IndexPage:
        """As `query`, for up to 1,000 `entries`. Unless `next_page` is empty, pass it as `page` to continue."""
        return await self._read_page(to_query(self._tree, self._name, equal, **options))

    async def _read_page(self, query: indexes.IndexQuery) -> IndexPage:
        request = indexes.QueryIndexRequest(query=query)
        response = await self._reader.call("Indexes/Query", request, indexes.QueryIndexResponse)
        return response.page

    async def _list(self, reader: Reader) -> Sequence[indexes.Index]:
        return await list_indexes(reader, self._tree)


class TextIndex(_AnyIndex):
    """A full-text index of a tree. Created by `Client.text_index`."""

    _service = "TextIndexes"

    async def create(
        self, *fields: str, language: str = "", skip_other_values: bool = False, upgrade_format: bool = False
    ) -> IndexStatus:
        """As `Index.create`. Without fields, each value is a plain text. A `language` such as "english" stems words."""
        definition = text.TextIndexDefinition(
            tree=self._tree, name=self._name, fields=fields, language=language, skip_other_values=skip_other_values
        )
        request = text.CreateTextIndexRequest(definition=definition, upgrade_format=upgrade_format)
        created = await write_repeatable(self._nodes, self._timeout, "TextIndexes/Create", request, text.TextIndex)
        return created.status

    async def rebuild(self) -> text.TextIndex:
        """Builds the index again in the background, with the newest analysis. Raises as `create`.

        The old index answers until the new one is ready, and stays if that fails.
        """
        request = text.RebuildTextIndexRequest(tree=self._tree, name=self._name)
        return await write_repeatable(self._nodes, self._timeout, "TextIndexes/Rebuild", request, text.TextIndex)

    async def wait_until_rebuilt(self, timeout: float = math.inf) -> IndexStatus:
        """As `wait_until_ready`, but also waits for a rebuild, and raises its failure."""
        return await self._wait(timeout, of_rebuild=True)

    async def search(
        self, query: str, *, limit: int = 10, offset: int = 0, keys_only: bool = False, plain: bool = False
    ) -> text.TextMatches:
        """Returns the best `matches`, each with `entry` and `score`, their `total`, and `warnings`. Raises `ReadError`.

        A query has words, which must all occur; AND, OR, NOT and parentheses; "a phrase"; prefi*; and field:word.
        A text that breaks this syntax is taken as plain words, and with `plain` every text is.
        """
        search = to_search(self._tree, self._name, query, limit=limit, offset=offset, keys_only=keys_only, plain=plain)
        request = text.SearchTextRequest(query=search)
        response = await self._reader.call("TextIndexes/Search", request, text.SearchTextResponse)
        return response.found

    async def _list(self, reader: Reader) -> Sequence[text.TextIndex]:
        return await list_text_indexes(reader, self._tree)
