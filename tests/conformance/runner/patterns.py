"""Expands the values of a step, and compares replies with what the step expects."""

import json
import re
from collections.abc import Callable
from typing import Any

type Json = Any
FILLED_VALUE = "old"
FILLED_SPAN = re.compile(r"k(\d{4})\.\.k(\d{4})")
MAX_SHOWN_CHARACTERS = 500


class Failed(Exception):
    """A scenario did not go as it is written."""


def filled_key(number: int) -> str:
    return f"k{number:04}"


def brief(value: Json) -> str:
    text = json.dumps(value)
    if len(text) > MAX_SHOWN_CHARACTERS:
        return text[:MAX_SHOWN_CHARACTERS] + "..."
    return text


def expand(value: Json, variables: dict[str, Json]) -> Json:
    """Replaces variables, sized values, repeated items and spans of filled keys."""
    match value:
        case str() if value.startswith("$"):
            name, _, field = value[1:].partition(".")
            return variables[name][field] if field else variables[name]
        case {"$bytes": int(length)}:
            return "x" * length
        case {"$repeat": int(count), "item": item}:
            return [expand(item, {**variables, "n": number, "key": filled_key(number)}) for number in range(count)]
        case dict():
            return {name: expand(field, variables) for name, field in value.items()}
        case list():
            return [expand(item, variables) for written in value for item in expand_span(written)]
    return value


def expand_span(item: Json) -> list[Json]:
    span = FILLED_SPAN.fullmatch(str(item))
    if not span:
        return [item]
    first, last = map(int, span.groups())
    step = 1 if first <= last else -1
    return [f"{filled_key(number)}={FILLED_VALUE}" for number in range(first, last + step, step)]


def matches(pattern: Json, found: Json) -> bool:
    try:
        check(pattern, found)
    except Failed:
        return False
    return True


def is_natural(found: Json) -> bool:
    return str(found).isdecimal()


CONDITIONS: dict[str, Callable[[Json, Json], bool]] = {
    "$any": lambda _, found: True,
    "$above": lambda bound, found: is_natural(found) and int(found) > int(bound),
    "$at_most": lambda bound, found: is_natural(found) and int(found) <= int(bound),
    "$mentions": lambda texts, found: isinstance(found, str) and all(text in found for text in texts),
    "$length": lambda length, found: isinstance(found, list) and len(found) == length,
    "$includes": lambda pattern, found: isinstance(found, list) and any(matches(pattern, item) for item in found),
    "$not": lambda pattern, found: not matches(pattern, found),
}


def check(pattern: Json, found: Json, place: str = "reply") -> None:
    """Raises `Failed` with the place of the first difference."""

    def require(holds: bool) -> None:
        if not holds:
            raise Failed(f"{place}: expected {brief(pattern)}, found {brief(found)}")

    match pattern, found:
        case dict(), _:
            for name, field in pattern.items():
                if name in CONDITIONS:
                    require(CONDITIONS[name](field, found))
                else:
                    require(isinstance(found, dict) and name in found)
                    check(field, found[name], f"{place}.{name}")
        case list(), list():
            for index, (wanted, item) in enumerate(zip(pattern, found, strict=False)):
                check(wanted, item, f"{place}[{index}]")
            require(len(pattern) == len(found))
        case str(), {"key": key, "value": value}:
            require(pattern == f"{key}={value}")
        case float(), int() if not isinstance(found, bool):
            # JavaScript writes 2.0 as 2.
            require(pattern == found)
        case _:
            # Python takes True and 1 as equal.
            require(type(pattern) is type(found) and pattern == found)
