"""Joins rustdoc's descriptions of several crates into that of the first one.

    merge_rustdoc.py FIRST.json OTHER.json... >MERGED.json

cargo-semver-checks sees only the items that a crate defines itself, and takes one that is re-exported
from another crate for missing. The server re-exports most of its API from its host and its features.
"""

import json
import sys
from pathlib import Path
from typing import Any

# The keys under which a description refers to items by their ids.
ID_KEYS = {"id", "items", "impls", "fields", "variants", "implementations", "tuple", "links"}
# Each description numbers its items from 0. This keeps the numbers of different ones apart.
IDS_PER_CRATE = 10_000_000


def renumbered(value: object, new_ids: dict[int, int], offset: int, is_id: bool = False) -> object:
    """Returns a part of a description with its new ids."""
    if isinstance(value, bool):
        return value
    if isinstance(value, int):
        return new_ids.get(value, value + offset) if is_id else value
    if isinstance(value, list):
        return [renumbered(one, new_ids, offset, is_id) for one in value]
    if not isinstance(value, dict):
        return value
    result: dict[str, object] = {}
    for key, inner in value.items():
        if key == "links":
            result[key] = {}
        else:
            result[key] = renumbered(inner, new_ids, offset, key in ID_KEYS)
    return result


def main() -> None:
    crates = [json.loads(Path(name).read_text()) for name in sys.argv[1:]]

    # An item has one id in the result, whichever descriptions name it. Its own crate decides.
    id_of: dict[tuple[str, ...], int] = {}
    for only_own in (True, False):
        for number, crate in enumerate(crates):
            for old_id, entry in crate["paths"].items():
                if entry["crate_id"] == 0 or not only_own:
                    new_id = int(old_id) + number * IDS_PER_CRATE
                    id_of.setdefault((entry["kind"], *entry["path"]), new_id)

    index: dict[int, Any] = {}
    paths: dict[int, Any] = {}
    external_crates = {}
    for number, crate in enumerate(crates):
        offset = number * IDS_PER_CRATE
        new_ids = {}
        for old_id, entry in crate["paths"].items():
            own_id = int(old_id) + offset
            is_own = entry["crate_id"] == 0
            new_id = own_id if is_own else id_of[(entry["kind"], *entry["path"])]
            new_ids[int(old_id)] = new_id
            if new_id == own_id:
                paths[new_id] = entry | {"crate_id": 0 if is_own else entry["crate_id"] + offset}
        for old_id, item in crate["index"].items():
            new_item = renumbered(item, new_ids, offset)
            assert isinstance(new_item, dict)

            if item["crate_id"] == 0:
                index[new_item["id"]] = new_item
            elif new_item["id"] == int(old_id) + offset:
                index[new_item["id"]] = new_item | {"crate_id": item["crate_id"] + offset}
        for crate_id, external in crate["external_crates"].items():
            external_crates[int(crate_id) + offset] = external

    merged = crates[0] | {"index": index, "paths": paths, "external_crates": external_crates}
    json.dump(merged, sys.stdout)


if __name__ == "__main__":
    main()
