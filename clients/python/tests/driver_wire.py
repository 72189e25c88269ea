"""Converts between the JSON of the conformance suite and the client's values."""

import inspect
from typing import Any

from calamus_client import Change, ConnectError, Entry, NotCommitted, OutcomeUnknown, ReadError
from calamus_client.v1.kv_pb2 import OperationResult

type Json = dict[str, Any]

BYTES = ("key", "value", "name", "prefix", "start", "end")
KINDS = {NotCommitted: "not_committed", OutcomeUnknown: "unknown", ReadError: "read", ConnectError: "connect"}


async def settled(result: Any) -> Any:  # noqa: ANN401
    return await result if inspect.isawaitable(result) else result


def text(data: bytes) -> str:
    return data.decode("latin-1")


def arguments(fields: Json, lease: object) -> Json:
    """The fields of a call, an operation or a guard, as the client's keyword arguments."""
    named: Json = {}
    for name, value in fields.items():
        if name in BYTES:
            named[name] = value.encode("latin-1")
        elif name in ("amount", "version"):
            named[name] = int(value)
        elif name.endswith("_ms"):
            named[name.removesuffix("_ms")] = value / 1000
        elif name == "leased":
            named["lease"] = lease if value else None
        elif name not in ("call", "op", "guard"):
            named[name] = value
    return named


def entry(found: Entry | None) -> Json | None:
    if found is None:
        return None
    return {"key": text(found.key), "value": text(found.value), "version": str(found.version)}


def change(seen: Change) -> Json:
    if seen.kind == "put":
        return {"kind": "put", "key": text(seen.key), "value": text(seen.value)}
    if seen.kind == "delete":
        return {"kind": "delete", "key": text(seen.key)}
    return {"kind": "other"}


def result(done: OperationResult) -> object:
    match done.WhichOneof("kind"):
        case "delete_range":
            return done.delete_range.deleted
        case "add":
            return str(done.add.value)
        case "get" if done.get.HasField("entry"):
            return entry(done.get.entry)
        case "values_changed":
            return done.values_changed.count
        case "get_values":
            return [text(value) for value in done.get_values.found.values]
    return None


def error(raised: Exception) -> Json:
    for kind, name in KINDS.items():
        if isinstance(raised, kind):
            return {"kind": name, "reason": raised.reason, "message": str(raised)}
    return {"kind": "other", "reason": "", "message": repr(raised)}
