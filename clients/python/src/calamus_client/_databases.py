"""Managing named databases. Each change names an id, so a repeat cannot reach a later database of the same name."""

import math
import re
import secrets
import time
from collections.abc import Callable, Collection, Sequence

from google.protobuf.message import Message

from ._errors import CalamusError, Failure, NotCommitted, OutcomeUnknown, ReadError
from ._io import left
from ._nodes import Nodes
from ._retry import Tries
from ._settings import DATABASE_ID
from .v1 import databases_pb2 as pb

# The pause between two looks at a change. The node has waited for a quick one already.
POLL_SECONDS = 0.2

IN_USE = (pb.DATABASE_STATE_CREATING, pb.DATABASE_STATE_READY)
DROPPED = (pb.DATABASE_STATE_DROPPING, pb.DATABASE_STATE_DROPPED)


class Databases:
    """The named databases of a cluster. Created by `Client.databases`.

    Each `database` is a name or an id. Changes wait for their effect, and raise `NotCommitted` or `OutcomeUnknown`.
    """

    def __init__(self, nodes: Nodes, timeout: float) -> None:
        self._nodes, self._timeout = nodes, timeout

    async def create(
        self,
        name: str,
        *,
        copies: int = 0,
        nodes: Sequence[str] = (),
        max_bytes: int = 0,
        max_writes_per_second: int = 0,
        admin: str = "",
        etcd: pb.EtcdRoutes | None = None,
        source: pb.DatabaseSource | None = None,
    ) -> pb.DatabaseInfo:
        """Creates a database, by default with three copies and no quota. A restore from `source` has no time limit."""
        request = pb.CreateDatabaseRequest(
            name=name,
            id=secrets.token_hex(16),
            copies=copies,
            nodes=_names(nodes),
            quota=pb.DatabaseQuota(max_bytes=max_bytes, max_writes_per_second=max_writes_per_second),
            admin=admin,
            etcd=etcd,
            source=source,
        )
        info = await self._change("Create", request)
        seconds = self._timeout if source is None else math.inf
        return _ready(await self._wait_while(info, lambda info: info.state == pb.DATABASE_STATE_CREATING, seconds))

    async def list(self) -> Sequence[pb.DatabaseInfo]:
        """Lists all databases but "default", also the dropped ones, and opens none. Raises `ReadError`."""
        return await self._list("", ReadError)

    async def info(self, database: str) -> pb.DatabaseInfo:
        """Describes a database. A name means a dropped one only if no other has it. Raises `ReadError`."""
        return await self._find(database, IN_USE, ReadError)

    async def drop(self, database: str, *, keep: float | None = None) -> pb.DatabaseInfo:
        """Drops a database. That can be undone for `keep` seconds, by default for a day."""
        if keep is not None and not 0 <= keep < 2**63:
            raise ValueError(f"`keep` is {keep}, which is out of range; give 0 or more seconds")
        seconds = None if keep is None else math.ceil(keep)
        request = pb.DropDatabaseRequest(database=await self._id(database, IN_USE), keep_seconds=seconds)
        info = await self._change("DropDatabase", request)
        return await self._wait_while(info, lambda info: info.state == pb.DATABASE_STATE_DROPPING, self._timeout)

    async def undrop(self, database: str, *, new_name: str = "") -> pb.DatabaseInfo:
        """Undoes a drop. If several dropped databases have the name, give the id of one."""
        request = pb.UndropDatabaseRequest(database=await self._id(database, DROPPED), new_name=new_name)
        info = await self._change("Undrop", request)
        return await self._wait_while(info, lambda info: info.state in DROPPED, self._timeout)

    async def move(self, database: str, nodes: Sequence[str] = ()) -> pb.DatabaseInfo:
        """Moves the copies to the nodes with these names, or lets the cluster choose. It has no time limit."""
        request = pb.MoveDatabaseRequest(database=await self._id(database, IN_USE), nodes=_names(nodes))
        info = await self._change("Move", request)
        return _ready(await self._wait_while(info, lambda info: info.is_moving and info.state in IN_USE, math.inf))

    async def configure(
        self,
        database: str,
        *,
        max_bytes: int | None = None,
        max_writes_per_second: int | None = None,
        etcd: pb.EtcdRoutes | None = None,
    ) -> pb.DatabaseInfo:
        """Changes the settings that are given. A quota of 0 means no limit."""
        request = pb.ConfigureDatabaseRequest(
            database=await self._id(database, IN_USE),
            max_bytes=max_bytes,
            max_writes_per_second=max_writes_per_second,
            etcd=etcd,
        )
        return await self._change("Configure", request)

    async def _list(self, database: str, error: type[CalamusError]) -> Sequence[pb.DatabaseInfo]:
        request = pb.ListDatabasesRequest(database=database)
        try:
            listed = await Tries(self._nodes, self._timeout).call("Databases/List", request, pb.ListDatabasesResponse)
        except Failure as failure:
            raise failure.to(error) from None
        return list(listed.databases)

    async def _find(self, database: str, preferred: Collection[int], error: type[CalamusError]) -> pb.DatabaseInfo:
        found = [info for info in await self._list(database, error) if database in (info.name, info.id)]
        if not found:
            message = f"there is no database {database!r}; `calamus database list` shows the databases"
            raise Failure("no_such_database", message, retryable=False).to(error)
        found = [info for info in found if info.state in preferred] or found
        if len(found) > 1:
            message = f"{len(found)} dropped databases are called {database!r}; give the id of one, which `list` shows"
            raise Failure("refused", message, retryable=False).to(error)
        return found[0]

    async def _id(self, database: str, preferred: Collection[int]) -> str:
        if re.fullmatch(DATABASE_ID, database):
            return database
        info = await self._find(database, preferred, NotCommitted)
        return info.id

    async def _change(self, method: str, request: Message) -> pb.DatabaseInfo:
        # The node may wait for the effect longer than a usual attempt lasts.
        tries = Tries(self._nodes, self._timeout, attempt_seconds=self._timeout)
        try:
            return await tries.call(f"Databases/{method}", request, pb.DatabaseInfo)
        except Failure as failure:
            raise failure.to(OutcomeUnknown if tries.unknown else NotCommitted) from None

    async def _wait_while(
        self, info: pb.DatabaseInfo, is_pending: Callable[[pb.DatabaseInfo], bool], seconds: float
    ) -> pb.DatabaseInfo:
        end = time.monotonic() + seconds
        while is_pending(info):
            if not left(end):
                message = "the cluster has accepted the change, and is still working on it; `info` shows the progress"
                raise Failure("timeout", message).to(OutcomeUnknown)
            await self._nodes.io.sleep(POLL_SECONDS)
            try:
                info = await self._find(info.id, IN_USE, OutcomeUnknown)
            except OutcomeUnknown as error:
                if error.reason != "no_such_database":
                    raise
                info.state = pb.DATABASE_STATE_DELETING
        return info


def _names(nodes: Sequence[str]) -> Sequence[str]:
    if isinstance(nodes, str):
        raise TypeError(f'`nodes` is the text {nodes!r}; give a list, such as ["n1", "n2", "n3"]')
    return nodes


def _ready(info: pb.DatabaseInfo) -> pb.DatabaseInfo:
    """Raises unless a creation or a move has left the database ready."""
    if info.state == pb.DATABASE_STATE_READY:
        return info
    if info.state == pb.DATABASE_STATE_FAILED or info.failure:
        message = f"the database {info.name!r} was not created: {info.failure}"
        raise Failure("creation_failed", message, retryable=False).to(NotCommitted)
    message = f"the database {info.name!r} was dropped meanwhile"
    raise Failure("no_such_database", message, retryable=False).to(OutcomeUnknown)
