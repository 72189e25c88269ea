"""One Prometheus writes through a killed leader, and others with empty storage read. All calls use TLS and rights.

The writer fills two collections: one through a follower by HTTP/2, and one through the leader by HTTP/1.1.
"""

import itertools
import json
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode

import patterns
from rig import LIMIT_SECONDS, fetch, wait_for
from testbed import Testbed, clean_environment

NODES = ["n1", "n2", "n3"]
EXPRESSIONS = [
    "blinking",
    "odd",
    "rate(ticks_total[2s])",
    'sum by (city) (temp{city=~"Troms.|Os"})',
    'temp{city!~"T.*",room=""}',
    'max_over_time(temp{city!="Oslo"}[3s] offset 1s)',
    'count by (job) ({__name__=~".+"})',
]


class Exporter(BaseHTTPRequestHandler):
    """Has special values, and a series that comes and goes, so that Prometheus writes stale markers."""

    ticks = itertools.count()

    def do_GET(self) -> None:
        tick = next(self.ticks)
        lines = [f"ticks_total {tick}", f'temp{{city="Oslo"}} {tick / 7}', f'temp{{city="Tromsø"}} {1 - tick / 3}']
        lines.append(f"odd {['NaN', '+Inf', '-Inf', '5e-324'][tick % 4]}")
        lines += [f"text{{v={json.dumps(value, ensure_ascii=False)}}} 1" for value in patterns.VALUES]
        if tick % 6 < 3:
            lines.append(f"blinking {tick}")
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write("".join(f"{line}\n" for line in lines).encode())

    def log_message(self, *_: object) -> None:
        pass


class Trial:
    def __init__(self, binary: str, testbed: Testbed, stack: ExitStack) -> None:
        self.binary = binary
        self.testbed = testbed
        self.stack = stack
        formed = testbed.form(binary, len(NODES), tls=True)
        self.certs = formed.folder / "certs"
        self.addresses = {node.name: node.address for node in formed.members}

    def calamus(self, line: str, check: bool = True) -> bytes:
        command = [self.binary, *line.split()]
        folder = self.certs.parent
        return subprocess.run(command, cwd=folder, env=clean_environment(), stdout=subprocess.PIPE, check=check).stdout

    def as_admin(self, line: str, check: bool = True) -> bytes:
        return self.calamus(f"{line} --certs certs/admin --endpoints {','.join(self.addresses.values())}", check)

    def statuses(self) -> list[dict[str, Any]]:
        return list(json.loads(self.as_admin("cluster status --json", check=False))["nodes"])

    def add_users(self) -> None:
        for right in ["write", "read"]:
            self.calamus(f"pki user certs {right}")
            self.as_admin(f"role grant {right} --{right} --tree-prefix through-")
            self.as_admin(f"user add {right} --role {right}")

    def having(self, role: str) -> list[str]:
        return [node["name"] for node in self.statuses() if node.get("role") == role]

    def remote(self, call: str, node: str, collection: str) -> dict[str, Any]:
        user = self.certs / call
        return {
            "url": f"https://{self.addresses[node]}/prometheus/{collection}/{call}",
            "tls_config": {"ca_file": f"{user}/ca.crt", "cert_file": f"{user}/tls.crt", "key_file": f"{user}/tls.key"},
            "enable_http2": collection == "through-follower",
        }

    def start_prometheus(self, name: str, address: str, config: dict[str, Any]) -> None:
        (self.testbed.folder / f"{name}.yml").write_text(json.dumps(config))
        flags = [f"--config.file={name}.yml", f"--storage.tsdb.path={name}", f"--web.listen-address={address}"]
        self.testbed.start(name, "prometheus", *flags)
        wait_for(f"{name} starts", lambda: fetch(f"http://{address}/-/ready").read())

    def start_writer(self, address: str, routes: dict[str, str]) -> None:
        exporter = self.stack.enter_context(HTTPServer(("127.0.0.1", 0), Exporter))
        threading.Thread(target=exporter.serve_forever).start()
        self.stack.callback(exporter.shutdown)
        jobs = [("exporter", f"127.0.0.1:{exporter.server_port}", "250ms"), ("itself", address, "2s")]
        # One shard sends all samples in the order in which Prometheus has stored them.
        queue = {"batch_send_deadline": "200ms", "max_backoff": "500ms", "max_shards": 1}
        options = {"queue_config": queue, "metadata_config": {"send_interval": "2s"}}
        config = {
            "scrape_configs": [
                {"job_name": job, "scrape_interval": interval, "static_configs": [{"targets": [target]}]}
                for job, target, interval in jobs
            ],
            "remote_write": [self.remote("write", node, name) | options for name, node in routes.items()],
        }
        self.start_prometheus("writer", address, config)

    def start_reader(self, node: str, collection: str) -> str:
        address = self.testbed.address()
        remote = self.remote("read", node, collection) | {"read_recent": True}
        self.start_prometheus(collection, address, {"remote_read": [remote]})
        return address

    def have_equal_states(self) -> bool:
        digests = [node.get("digest") for node in self.statuses()]
        return bool(digests[0]) and digests == [digests[0]] * len(NODES)


def ask(prometheus: str, call: str, **parameters: str | float) -> list[dict[str, Any]]:
    """A remote read can fail during an election. Prometheus then only warns, and leaves the series out."""
    end = time.monotonic() + LIMIT_SECONDS
    while True:
        with fetch(f"http://{prometheus}/api/v1/{call}?{urlencode(parameters)}") as answer:
            document = json.load(answer)
        failures = [warning for warning in document.get("warnings", []) if "remote_read" in warning]
        if not failures:
            return sorted(document["data"]["result"], key=lambda series: sorted(series["metric"].items()))
        assert time.monotonic() < end, f"{parameters}: {failures}"
        time.sleep(0.1)


def wait_for_samples(reader: str, after: float) -> None:
    """Waits until the reader sees a later scrape of both jobs."""
    wait_for("samples arrive", lambda: len(ask(reader, "query", query=f"timestamp(up) > {after}")) == 2)


def compare(writer: str, reader: str, start: float, end: float) -> None:
    for expression in EXPRESSIONS:
        expected = ask(writer, "query_range", query=expression, start=start, end=end, step=0.1)
        found = ask(reader, "query_range", query=expression, start=start, end=end, step=0.1)
        assert expected and found == expected, f"{expression}:\n{found}\ninstead of\n{expected}"
    everything = '{__name__=~".+"}[1h]'
    expected = ask(writer, "query", query=everything, time=end)
    assert ask(reader, "query", query=everything, time=end) == expected, "the raw samples differ"
    samples = sum(len(series["values"]) for series in expected)
    print(f"{len(EXPRESSIONS)} expressions agree, and so do {samples} samples of {len(expected)} series")


def compare_patterns(writer: str, reader: str, end: float) -> None:
    # Prometheus takes shortcuts for simple patterns, so random ones are only for the pinned version.
    further = patterns.at_random(1000) if "--random-patterns" in sys.argv else []
    compared = 0
    for pattern in patterns.KNOWN + further:
        query = f"count_over_time(text{{v=~`{pattern}`}}[1h])"
        try:
            expected = ask(writer, "query", query=query, time=end)
        except HTTPError as error:
            assert error.code == 400 and pattern in further, f"{pattern}: {error}"
            continue
        found = ask(reader, "query", query=query, time=end)
        assert found == expected, f"{pattern}:\n{found}\ninstead of\n{expected}"
        compared += 1
    print(f"{compared} regular expressions agree")


def run(trial: Trial) -> None:
    trial.add_users()
    leader = trial.having("leader")[0]
    follower, other = (name for name in NODES if name != leader)
    routes = {"through-follower": follower, "through-leader": leader}
    writer = trial.testbed.address()
    trial.start_writer(writer, routes)
    readers = [trial.start_reader(other, collection) for collection in routes]
    start = time.time()
    for reader in readers:
        wait_for_samples(reader, start)

    if trial.having("leader") != [leader]:
        trial.as_admin(f"cluster transfer {leader}")
    trial.testbed.kill(leader)
    wait_for_samples(readers[0], time.time() + 2)
    trial.testbed.call("restart", name=leader)
    wait_for(f"{leader} starts", lambda: fetch(f"http://{trial.addresses[leader]}/readyz").read())
    end = time.time() + 1
    for reader in readers:
        wait_for_samples(reader, end)
        compare(writer, reader, start, end)
    compare_patterns(writer, readers[0], end)
    assert ask(writer, "query", query="prometheus_remote_storage_samples_retried_total > 0"), "nothing was repeated"
    dropped = ask(writer, "query", query='{__name__=~"prometheus_remote_storage_.*_failed_total"} > 0')
    assert not dropped, dropped

    trial.testbed.kill("writer")
    wait_for("all nodes have the same digest", trial.have_equal_states)
    print("all nodes have the same digest")


def main() -> None:
    with Testbed() as testbed, ExitStack() as stack:
        try:
            run(Trial(sys.argv[1], testbed, stack))
        except Exception:
            print(testbed.log_ends(), file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
