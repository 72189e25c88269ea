#!/usr/bin/env python3
"""For tests/coverage/run: sums up line counts for each part of the product, and lists what was not reached.

    report.py LIST SEEDS.lcov [TESTS.lcov]

A *fault branch* is a line that makes or matches an `Err`, or logs a warning or an error. A `?` only passes an
error on, so it is none. The file LIST gets the fault branches that the last report does not reach.
"""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

# A file belongs to the first part that has a prefix of its path.
PARTS = {
    "recovery": ("engine/src/engine/recovery/", "engine/src/engine/open.rs"),
    "journal": ("engine/src/journal/",),
    "checkpoints": ("engine/src/engine/checkpoint/", "engine/src/engine/purge.rs"),
    "cache": ("engine/src/store/", "engine/src/misses.rs", "engine/src/engine/prefetch.rs"),
    "relay": ("replication/relay/src/",),
    "replication": ("replication/src/", "engine/src/replica/"),
    "copies": ("server/host/src/copies/",),
    "catalog": (
        "server/host/src/catalog/",
        "server/features/databases/src/rules/",
        *(f"server/features/databases/src/{name}.rs" for name in ("planner", "deadlines", "drops", "repairs")),
    ),
    "backups": (
        "engine/src/backup/",
        *(f"server/features/backup/src/{name}" for name in ("job/", "location/", "schedule/", "runs.rs", "hold.rs")),
    ),
    "etcd's history": tuple(f"server/features/etcd/api/src/{name}/" for name in ("store", "layer", "watch")),
}

FAULT = re.compile(r"\bErr\(|\b(warn|error)!\(")
# Such a line runs with or without the fault, so the line after it tells.
CONDITION = re.compile(r"\blet Err\(")

# For each file, whether each line with code has run.
type Counts = dict[str, dict[int, bool]]


@dataclass(frozen=True)
class Place:
    """A line with code."""

    path: str
    number: int
    text: str

    def is_reached(self, counts: Counts) -> bool:
        return counts.get(self.path, {}).get(self.number, False)


def read_counts(lcov: Path) -> Counts:
    counts: Counts = {}
    lines: dict[int, bool] = {}
    for record in lcov.read_text().splitlines():
        kind, _, value = record.partition(":")
        if kind == "SF":
            lines = counts.setdefault(str(Path(value).resolve().relative_to(Path.cwd())), {})
        elif kind == "DA":
            number, count = value.split(",")[:2]
            lines[int(number)] = count != "0"
    return counts


def places_of_parts(counts: Counts) -> dict[str, list[Place]]:
    places: dict[str, list[Place]] = {part: [] for part in PARTS}
    for path, lines in sorted(counts.items()):
        part = next((part for part, prefixes in PARTS.items() if path.startswith(prefixes)), None)
        if part is not None:
            source = Path(path).read_text().split("\n")
            places[part] += [Place(path, number, source[number - 1].strip()) for number in sorted(lines)]
    return places


def fault_branches(places: list[Place]) -> list[Place]:
    branches = []
    awaits_body = False
    opens_body = False
    for place in places:
        is_condition = bool(CONDITION.search(place.text))
        if opens_body or (FAULT.search(place.text) and not is_condition):
            branches.append(place)
        awaits_body = (awaits_body or is_condition) and not opens_body
        opens_body = awaits_body and place.text.endswith("{")
    return branches


def share_reached(places: list[Place], counts: Counts) -> str:
    reached = sum(place.is_reached(counts) for place in places)
    return f"{reached} ({100 * reached // len(places)} %)"


def print_row(cells: list[str]) -> None:
    print(f"{cells[0]:16}" + "".join(f"{cell:>16}" for cell in cells[1:]))


def main() -> None:
    list_path, *lcovs = map(Path, sys.argv[1:])
    reports = [read_counts(lcov) for lcov in lcovs]
    columns = ["by the seeds", "with the tests"][: len(reports)]
    print_row(["part", "lines", *columns, "fault branches", *columns])

    missed = []
    # The simulation has no code of tests, so its lines are those of the product.
    for part, places in places_of_parts(reports[0]).items():
        branches = fault_branches(places)
        if not branches:
            sys.exit(f"the part '{part}' has no code for faults: correct its paths in {__file__}")
        cells = [part]
        for group in (places, branches):
            cells.append(str(len(group)))
            cells += [share_reached(group, counts) for counts in reports]
        print_row(cells)
        missed += [place for place in branches if not place.is_reached(reports[-1])]

    list_path.write_text("".join(f"{place.path}:{place.number}: {place.text}\n" for place in missed))
    print(f"{list_path} lists the {len(missed)} fault branches that were not reached.")


if __name__ == "__main__":
    main()
