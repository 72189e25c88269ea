"""Reads the scenarios."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import yaml

from .patterns import Json

FOLDER = Path(__file__).parents[1] / "scenarios"
DEFAULT_TIMEOUT_MS = 30_000


@dataclass(frozen=True)
class Scenario:
    name: str
    steps: list[dict[str, Json]]
    # These three are for the `connect` of the driver `main`.
    via: Literal["relay", "replica", "leader"] = "relay"
    timeout_ms: int = DEFAULT_TIMEOUT_MS
    max_age_ms: int | None = None
    # The nodes know no snapshots, extensions or layers.
    older: bool = False
    # The relay accepts `Kv.TxnStream`.
    streams: bool = True
    # The clients whose language allows what the scenario does. None for all.
    only: list[str] | None = None

    def applies_to(self, client: str) -> bool:
        return self.only is None or client in self.only

    @property
    def kills_a_node(self) -> bool:
        return any(step.get("do") == "kill_leader" for step in self.steps)


def load() -> Iterator[Scenario]:
    for file in sorted(FOLDER.glob("*.yaml")):
        for fields in yaml.safe_load(file.read_text("utf-8")):
            name = fields.pop("name")
            yield Scenario(f"{file.stem}: {name}", **fields)
