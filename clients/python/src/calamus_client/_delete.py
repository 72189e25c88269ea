"""Deletes a large range in parts, one transaction each.

A part is retried only in a session. Without one, a delayed copy could delete keys that were written later.
"""

from contextlib import suppress

from ._errors import CalamusError, Failure, NotCommitted
from ._nodes import Nodes
from ._retry import Tries, run_alone
from ._session import Session, open_session
from .v1 import kv_pb2 as kv

SESSION_TTL_SECONDS = 3600.0


async def delete_in_parts(nodes: Nodes, timeout: float, tree: str, keys: kv.Range) -> int:
    part, rest = await _split(nodes, timeout, tree, keys)
    session = None
    if rest is not None:
        # A cluster that is low on space refuses new sessions, but needs the delete all the more.
        with suppress(NotCommitted):
            session = Session(nodes, timeout, await open_session(nodes, timeout, SESSION_TTL_SECONDS))
    deleted = 0
    try:
        while True:
            if session:
                done = await session.txn(part)
            else:
                done = await run_alone(nodes, timeout, kv.TxnRequest(operations=[part]))
            deleted += done.results[0].delete_range.deleted
            if rest is None:
                return deleted
            part, rest = await _split(nodes, timeout, tree, rest)
    finally:
        if session:
            with suppress(CalamusError):
                await session.close()


async def _split(nodes: Nodes, timeout: float, tree: str, keys: kv.Range) -> tuple[kv.Operation, kv.Range | None]:
    """Returns the operation for the first part, and the range that remains after it."""
    request = kv.SplitRequest(tree=tree, range=keys)
    try:
        split = await Tries(nodes, timeout).call("Ranges/Split", request, kv.SplitResponse)
    except Failure as failure:
        if failure.reason != "unimplemented":
            raise failure.to(NotCommitted) from None
        # A node of version 0.1.0 cannot split, so the whole range is one part.
        split = kv.SplitResponse()
    if split.HasField("values"):
        # The first key is too large for one part. It loses some values, and stays in the range.
        return kv.Operation(remove_values=split.values), keys
    first = split.first if split.HasField("first") else keys
    rest = split.rest if split.HasField("rest") else None
    return kv.Operation(delete_range=kv.DeleteRange(tree=tree, range=first)), rest
