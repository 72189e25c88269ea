"""The conditions of a transaction."""

from typing import Literal

from ._types import Data, required, to_bytes
from .v1.kv_pb2 import Guard, VersionCompare

_OPERATORS = {
    "==": VersionCompare.EQUAL,
    "!=": VersionCompare.NOT_EQUAL,
    "<": VersionCompare.LESS,
    ">": VersionCompare.GREATER,
}


def exists(tree: str, key: Data) -> Guard:
    return Guard(tree=tree, key=to_bytes(key), exists=True)


def missing(tree: str, key: Data) -> Guard:
    return Guard(tree=tree, key=to_bytes(key), exists=False)


def value(tree: str, key: Data, equals: Data) -> Guard:
    return Guard(tree=tree, key=to_bytes(key), value_equals=to_bytes(equals))


def version(tree: str, key: Data, operator: Literal["==", "!=", "<", ">"], version: int) -> Guard:
    """Compares the id of the transaction that last wrote the key. A missing key has version 0."""
    if operator not in _OPERATORS:
        raise ValueError(f"{operator!r} is not a comparison of versions; use one of {', '.join(_OPERATORS)}")
    comparison = VersionCompare(operator=_OPERATORS[operator], version=required("version", version))
    return Guard(tree=tree, key=to_bytes(key), version=comparison)


def has_value(tree: str, key: Data, value: Data) -> Guard:
    """Holds if the key, in a multi-value tree, has this value."""
    return Guard(tree=tree, key=to_bytes(key), has_value=to_bytes(value))


def lacks_value(tree: str, key: Data, value: Data) -> Guard:
    """The opposite of `has_value`."""
    return Guard(tree=tree, key=to_bytes(key), lacks_value=to_bytes(value))
