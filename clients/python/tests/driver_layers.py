"""The calls and operations of layers, for the driver of the conformance suite."""

# ruff: noqa: ANN401

from dataclasses import asdict
from typing import Any

import driver_wire as wire
from driver_wire import Json, settled

from calamus_client import (
    Committed,
    Counter,
    CounterCell,
    IndexPage,
    IndexStatus,
    RawJson,
    Series,
    TextMatches,
    descending,
    op,
)

PREFIXES = ("index_", "text_", "counter_", "series_")
SEARCH_FIELDS = ("query", "limit", "offset", "keys_only", "plain")
BUILD_SECONDS = 30
ROLLUP_FIELDS = ("start_ms", "count", "sum", "minimum", "maximum", "variance")


async def call(db: Any, fields: Json) -> object:
    layer, _, verb = fields["call"].partition("_")
    match layer, verb:
        case "index", "list":
            return [index_info(index) for index in await settled(db.list_indexes())]
        case "text", "list":
            return [info(index, list(index.definition.fields)) for index in await settled(db.list_text_indexes())]
        case "counter", "collections":
            return await settled(db.list_counter_collections())
        case "series", "collections":
            return [collection_info(found) for found in await settled(db.list_series_collections())]
        case "index", _:
            return await call_index(db.index(fields["tree"], fields["index"]), verb, fields)
        case "text", _:
            return await call_index(db.text_index(fields["tree"], fields["index"]), verb, fields)
        case "counter", _:
            return await call_counters(db, verb, fields)
    return await call_series(db.series(fields["collection"]), verb, fields)


async def call_index(index: Any, verb: str, fields: Json) -> object:
    match verb:
        case "create":
            options = pick(fields, "unique", "language", "skip_other_values", "upgrade_format")
            await settled(index.create(*map(to_field, fields.get("fields", [])), **options))
            return None
        case "wait":
            await settled(index.wait_until_ready(BUILD_SECONDS))
            return None
        case "rebuild":
            await settled(index.rebuild())
            return state(await settled(index.wait_until_rebuilt(BUILD_SECONDS)))
        case "status":
            status = await settled(index.status())
            return status and {"state": state(status), "skipped": status.skipped, "warnings": list(status.warnings)}
        case "drop":
            return await settled(index.drop())
        case "query":
            found = await settled(index.query(*fields.get("equal", []), **query_options(fields)))
            return [wire.entry(entry) for entry in found]
        case "page":
            return index_page(await settled(index.query_page(*fields.get("equal", []), **query_options(fields))))
        case "search":
            return matches(await settled(index.search(**pick(fields, *SEARCH_FIELDS))))
    raise LookupError(verb)


async def call_counters(db: Any, verb: str, fields: Json) -> object:
    counters = db.counters(fields["collection"])
    match verb:
        case "add":
            return str(await settled(counters.add(fields["counter"], int(fields["amount"]))))
        case "reset":
            return str(await settled(counters.reset(fields["counter"])))
        case "get":
            return from_counter(await settled(counters.get(fields["counter"])))
        case "list":
            return [from_counter(found) for found in await settled(counters.list(**pick(fields, "prefix")))]
        case "merge":
            return await settled(counters.merge(map(to_counter, fields["counters"])))
        case "merge_from":
            return await settled(counters.merge_from(db.counters(fields["source"])))
        case "drop":
            return await settled(counters.drop())
    raise LookupError(verb)


async def call_series(collection: Any, verb: str, fields: Json) -> object:
    matchers = [tuple(matcher) for matcher in fields.get("matchers", [])]
    options = pick(fields, "start_ms", "end_ms", "resolution", "limit", "allow_unknown_labels", "at_once")
    match verb:
        case "append":
            return await settled(collection.append(*to_series(fields)))
        case "query":
            return [from_series(found) for found in await settled(collection.query(*matchers, **options))]
        case "page":
            page = await settled(collection.query_page(*matchers, **options, page=token(fields)))
            return {"series": list(map(from_series, page.series)), "next_page": wire.text(page.next_page) or None}
        case "delete":
            return await settled(collection.delete(*matchers, **options))
        case "retention":
            seconds = wire.arguments(pick(fields, "samples_ms", "rollups_ms"), lease=None)
            done = await settled(collection.set_retention(**seconds, **options))
            return {"removed": done.removal.samples, "can_undo": done.HasField("grace")}
        case "drop":
            return await settled(collection.drop())
    raise LookupError(verb)


async def inside_run(txn: Any, fields: Json) -> object:
    match fields["call"]:
        case "index_query":
            found = txn.query(fields["tree"], fields["index"], *fields.get("equal", []), **query_options(fields))
            return [wire.entry(entry) for entry in await settled(found)]
        case "text_search":
            return matches(await settled(txn.search(**pick(fields, "tree", "index", *SEARCH_FIELDS))))
        case "counter_add":
            return txn.add_to_counter(fields["collection"], fields["counter"], int(fields["amount"]))
        case "series_append":
            return txn.append_samples(fields["collection"], *to_series(fields))
    raise LookupError(fields["call"])


def operation(fields: Json) -> object:
    match fields["op"]:
        case "index_page":
            return op.query_index(fields["tree"], fields["index"], *fields.get("equal", []), **query_options(fields))
        case "text_search":
            return op.search_text(**pick(fields, "tree", "index", *SEARCH_FIELDS))
        case "counter_add":
            return op.add_to_counter(fields["collection"], fields["counter"], int(fields["amount"]))
        case "counter_reset":
            return op.reset_counter(fields["collection"], fields["counter"])
        case "series_append":
            return op.append_samples(fields["collection"], *to_series(fields))
    raise LookupError(fields["op"])


def result(name: str, done: Committed, number: int) -> object:
    """The result of any operation. That of a layer does not name its type, so this needs the operation's name."""
    match name:
        case "index_page":
            return index_page(done.index_page(number))
        case "text_search":
            return matches(done.text_matches(number))
        case "counter_add" | "counter_reset":
            return str(done.counter_value(number))
        case "series_append":
            return done.samples_too_old(number)
    return wire.result(done.results[number])


def pick(fields: Json, *names: str) -> Json:
    return {name: fields[name] for name in names if name in fields}


def token(fields: Json) -> bytes:
    return str(fields.get("page", "")).encode("latin-1")


def to_field(field: str | Json) -> object:
    if isinstance(field, str):
        return field
    return descending(field["path"]) if field.get("descending") else field["path"]


def query_options(fields: Json) -> Json:
    options = pick(fields, "reverse", "limit", "keys_only") | {"page": token(fields)}
    for end, inclusive, exclusive in (("lower", "at_least", "above"), ("upper", "at_most", "below")):
        if bound := fields.get(end):
            name = exclusive if bound.get("exclusive") else inclusive
            options[name] = RawJson("null") if bound["value"] is None else bound["value"]
    return options


def to_counter(given: Json) -> Counter:
    cells = []
    for cell in given["cells"]:
        numbers = {name: int(value) for name, value in cell.items() if name != "site"}
        cells.append(CounterCell(cell["site"], **numbers))
    return Counter(given["name"], int(given["value"]), tuple(cells))


def from_counter(counter: Counter) -> Json:
    cells = [{name: str(value) for name, value in asdict(cell).items()} for cell in counter.cells]
    return {"name": counter.name, "value": str(counter.value), "cells": cells}


def to_series(fields: Json) -> list[Series]:
    return [Series(**given) for given in fields["series"]]


def from_series(series: Series) -> Json:
    rollups = [{name: getattr(rollup, name) for name in ROLLUP_FIELDS} for rollup in series.rollups]
    return {"labels": series.labels, "samples": series.samples, "rollups": rollups}


def index_page(page: IndexPage) -> Json:
    return {
        "entries": list(map(wire.entry, page.entries)),
        "warnings": list(page.warnings),
        "next_page": wire.text(page.next_page) or None,
    }


def matches(found: TextMatches) -> Json:
    scored = [{"score": one.score} | (wire.entry(one.entry) or {}) for one in found.matches]
    return {"matches": scored, "total": found.total, "warnings": list(found.warnings)}


def state(status: IndexStatus) -> str:
    return {IndexStatus.STATE_READY: "ready", IndexStatus.STATE_FAILED: "failed"}.get(status.state, "building")


def info(index: Any, fields: object) -> Json:
    definition = index.definition
    return {"tree": definition.tree, "name": definition.name, "fields": fields, "state": state(index.status)}


def index_info(index: Any) -> Json:
    fields = [{"path": field.path, "descending": field.descending} for field in index.definition.fields]
    return info(index, fields) | {"unique": index.definition.unique}


def collection_info(found: Any) -> Json:
    kept = found.retention
    return {"name": found.name, "series": found.series, "samples_ms": kept.samples_ms, "rollups_ms": kept.rollups_ms}
