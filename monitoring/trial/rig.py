"""A real Prometheus with the project's rules, and nodes for it to scrape. All of it lives in one testbed."""

import json
import re
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from testbed import Testbed, clean_environment

MONITORING = Path(__file__).parent.parent
RULES = (MONITORING / "alerts.yml").read_text()
LIMIT_SECONDS = 90

fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def wait_for[T](what: str, poll: Callable[[], T | None]) -> T:
    """Polls until there is a result. A server that does not answer yet has none."""
    end = time.monotonic() + LIMIT_SECONDS
    while time.monotonic() < end:
        with suppress(OSError):
            if found := poll():
                return found
        time.sleep(0.1)
    raise TimeoutError(what)


def may_vanish(labels: dict[str, str]) -> bool:
    """A finding has a series only while it lasts, and a database has its id as the label while it does not serve."""
    is_id = re.fullmatch("[0-9a-f]{32}", labels.get("database", "")) is not None
    return is_id or labels["__name__"] == "calamus_database_finding"


class Rig:
    """Prometheus runs with the rules' minutes turned into seconds. Their thresholds stay as they are."""

    def __init__(self, binary: str, stack: ExitStack, rules: str, job: dict[str, str]) -> None:
        self.testbed = stack.enter_context(Testbed())
        home = self.testbed.folder
        self.binary, self.home, self.stack = binary, home, stack
        self.targets, self.scraped = home / "targets.json", list[str]()
        self.targets.write_text("[]")
        (home / "rules.yml").write_text(re.sub(r"""(\[|:|offset |for"?: "?)(\d+)m\b""", r"\1\2s", rules))
        scrapes = {**job, "file_sd_configs": [{"files": [str(self.targets)]}]}
        intervals = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
        config = {"global": intervals, "rule_files": ["rules.yml"], "scrape_configs": [scrapes]}
        (home / "prometheus.yml").write_text(json.dumps(config))
        self.address = self.testbed.address()
        files = ["--config.file=prometheus.yml", "--storage.tsdb.path=series"]
        self.testbed.start("prometheus", "prometheus", *files, f"--web.listen-address={self.address}")
        wait_for("Prometheus starts", lambda: self.query("vector(1)"))

    def succeeds(self, *arguments: str) -> bool:
        """Runs a command of calamus to its end."""
        with (self.home / "commands.log").open("a") as log:
            command = [self.binary, *arguments]
            return subprocess.call(command, cwd=self.home, env=clean_environment(), stdout=log, stderr=log) == 0

    def calamus(self, *arguments: str) -> None:
        if not self.succeeds(*arguments):
            raise RuntimeError(f"calamus {' '.join(arguments)} failed")

    def node(self, *flags: str, name: str = "n1", env: dict[str, str] | None = None, files: int = 0) -> str:
        """Starts a node that accepts disk faults, has it scraped, and returns its address."""
        address, metrics = self.testbed.address(), self.testbed.address()
        first = [] if "--join" in flags or "--replica-of" in flags else ["--bootstrap"]
        own = ["--dir", name, "--name", name, "--listen", address, "--metrics-listen", metrics, "--reserve-mib", "8"]
        limit = ["prlimit", f"--nofile={files}"] if files else []
        command = [*limit, self.binary, "drill-node", *own, *first, *flags]
        self.testbed.start(name, *command, environment={"CALAMUS_DISK": "losing"} | (env or {}))
        wait_for(f"{name} starts", lambda: fetch(f"http://{metrics}/{'readyz' if first else 'metrics'}").read())
        self.scrape(metrics)
        return address

    def unscraped_node(self, name: str, *flags: str, probe: str = "readyz") -> str:
        """Starts a node that Prometheus does not know, and returns its address once the probe passes."""
        address = self.testbed.address()
        own = ["--dir", name, "--name", name, "--listen", address, "--reserve-mib", "8"]
        self.testbed.start(name, self.binary, "serve", *own, *flags)
        wait_for(f"{name} starts", lambda: fetch(f"http://{address}/{probe}").read())
        return address

    def scrape(self, metrics: str) -> None:
        self.scraped.append(metrics)
        self.targets.write_text(json.dumps([{"targets": self.scraped}]))
        wait_for(f"{metrics} is scraped", lambda: self.query(f'up{{instance="{metrics}"}} == 1'))

    def query(self, expression: str) -> list[dict[str, Any]]:
        with fetch(f"http://{self.address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}") as answer:
            return list(json.load(answer)["data"]["result"])

    def fired(self) -> set[str]:
        """The alerts that have fired at any time."""
        found = self.query('last_over_time(ALERTS{alertstate="firing"}[1h])')
        return {series["metric"]["alertname"].removeprefix("Calamus") for series in found}

    def firing(self) -> set[str]:
        """The alerts that fire now."""
        return {series["metric"]["alertname"] for series in self.query('ALERTS{alertstate="firing"}')}

    def missing_series(self) -> list[str]:
        """The series that a node has had, but lacked when it was last scraped."""
        problems = []
        for scrape in self.query("last_over_time(timestamp(scrape_samples_scraped > 0)[1h:500ms])"):
            node, moment = scrape["metric"]["instance"], scrape["value"][1]
            series = f'{{__name__=~"calamus_.+|process_.+", instance="{node}"}}'
            ever = [one["metric"] for one in self.query(f"last_over_time({series}[1h] @ {moment})")]
            last = {frozenset(one["metric"].items()) for one in self.query(f"{series} @ {moment}")}
            gone = [labels for labels in ever if frozenset(labels.items()) not in last and not may_vanish(labels)]
            if gone:
                problems.append(f"{node} has lost {len(gone)} series, such as {gone[0]}")
        return problems
