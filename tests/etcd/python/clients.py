"""Runs the suites of etcd's clients, and compares their results with `exceptions`. `tests/etcd/clients` runs this."""

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

import walk
from cluster import Cluster, Failure, common_arguments, expect
from processes import workplace

# The name of a test, and what went wrong, if anything did.
Result = tuple[str, str | None]


@dataclass
class Run:
    """The run of one suite."""

    options: argparse.Namespace
    folder: Path
    # For each test in `exceptions`: `left-out` or `fails`, and the reason.
    exceptions: dict[str, tuple[str, str]]
    known: set[str] = field(default_factory=set)

    def wants(self, test: str) -> bool:
        self.known.add(test)
        return self.options.only in test and not self.leaves_out(test)

    def leaves_out(self, test: str) -> bool:
        return test in self.exceptions and self.exceptions[test][0] == "left-out"


def read_exceptions(suite: str, server: str) -> dict[str, tuple[str, str]]:
    found = {}
    for line in (Path(__file__).parent.parent / "exceptions").read_text().splitlines():
        if line and not line.startswith("#"):
            its_suite, test, where, kind, reason = line.split(maxsplit=4)
            valid = its_suite in SUITES and where in ("both", "calamus", "etcd") and kind in ("left-out", "fails")
            expect(valid, f"a malformed line in exceptions: {line}")
            if its_suite == suite and where in ("both", server):
                found[test] = (kind, reason)
    return found


def rewrite(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    expect(old in text, f"{path} no longer has {old!r}")
    path.write_text(text.replace(old, new))


def crate(run: Run) -> Iterator[Result]:
    """Each test gets a new single node, set up as the crate's Justfile does, so that no failure spreads."""
    for name in ("client", "namespace"):
        program = run.options.cache / "etcd-client" / name
        listed = subprocess.check_output([program, "--list", "--format=terse"], text=True)
        for test in filter(run.wants, (line.removesuffix(": test") for line in listed.splitlines())):
            try:
                with Cluster(run.options, run.folder, ["n1"], token_seconds=2) as cluster:
                    etcdctl = walk.Etcdctl(cluster)
                    etcdctl.run("user add root:rootpwd")
                    etcdctl.run("user grant-role root root")
                    done = subprocess.run(
                        [program, "--include-ignored", "--exact", test],
                        env={"ETCD_ENDPOINT": cluster.nodes[0].address},
                        capture_output=True,
                        text=True,
                        timeout=120,
                    )
                    expect("test result: ok. 1 passed" in done.stdout, done.stdout + done.stderr)
            except (Failure, subprocess.TimeoutExpired) as failure:
                yield test, str(failure)
            else:
                yield test, None


def pytest(run: Run, file: Path, root: Path, settings: dict[str, str]) -> Iterator[Result]:
    """Runs the wanted tests of a file in their order. A test that skips itself counts as failed."""
    command = [run.options.cache / "python/bin/python", "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "ignore"]
    command += ["--rootdir", root]
    environment = os.environ | settings
    listed = subprocess.check_output([*command, "--collect-only", file], cwd=root, env=environment, text=True)
    wanted = {test: line for line in listed.splitlines() if "::" in line and run.wants(test := line.partition("::")[2])}
    if not wanted:
        return
    report = run.folder / "report.xml"
    # Without its plugin, hypothesis prints an error that it could not repeat, and so gets it into the report.
    command += ["-p", "no:hypothesispytest", "-o", "junit_logging=all"]
    command += ["--timeout=600", "--tb=short", f"--junit-xml={report}", *wanted.values()]
    # After a failure, a thread of the test can keep pytest from exiting.
    with (run.folder / "pytest.log").open("w") as log:
        process = subprocess.Popen(command, cwd=root, env=environment, stdout=log, stderr=log)
    while process.poll() is None and not report.exists():
        time.sleep(1)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(10)
    process.kill()
    process.wait()
    expect(report.exists(), f"pytest wrote no report: {Path(log.name).read_text()}")
    problems: dict[str, str] = {}
    for case in ElementTree.parse(report).iter("testcase"):
        test = f"{case.attrib['classname'].rpartition('.')[2]}::{case.attrib['name']}"
        problems.setdefault(test, "")
        if any(each.tag in ("failure", "error", "skipped") for each in case):
            problems[test] += "".join(f"{each.tag}: {(each.text or '')[-1500:]}\n" for each in case)
    for test in wanted:
        yield test, problems.get(test, "did not run") or None


def etcd3(run: Run) -> Iterator[Result]:
    # One test wants three members whose names begin like this.
    with Cluster(run.options, run.folder, ["pifpaf-a", "pifpaf-b", "pifpaf-c"]) as cluster:
        node = next(node for node in cluster.nodes if node is not cluster.leader())
        host, port = node.address.split(":")
        copy = shutil.copytree(run.options.cache / "etcd3", run.folder / "etcd3")
        tests = copy / "tests/test_etcd3.py"
        rewrite(copy / "etcd3/client.py", "host='localhost', port=2379", f"host='{host}', port={port}")
        rewrite(tests, "subprocess.call(['etcdctl', ", f"subprocess.call(['etcdctl', '--endpoints={node.address}', ")
        # One test imports this package by its last name.
        (copy / "etcdrpc").symlink_to("etcd3/etcdrpc")
        # Whatever `exceptions` says, no test may stop processes that it finds by name.
        rewrite(
            tests, "def _out_quorum():\n", "def _out_quorum():\n    raise RuntimeError('finds processes by name')\n"
        )
        yield from pytest(run, tests, copy, {"PYTHON_ETCD_HTTP_URL": cluster.url(node), "TEST_ETCD_VERSION": "v3.6.0"})


def etcd3gw(run: Run) -> Iterator[Result]:
    """The package's other file of tests uses no server."""
    with Cluster(run.options, run.folder) as cluster:
        node = next(node for node in cluster.nodes if node is not cluster.leader())
        host, port = node.address.split(":")
        (installed,) = run.options.cache.glob("python/lib/*/site-packages/etcd3gw")
        copy = shutil.copytree(installed, run.folder / "etcd3gw")
        rewrite(copy / "client.py", "host: str = 'localhost'", f"host: str = '{host}'")
        rewrite(copy / "client.py", "port: int = 2379", f"port: int = {port}")
        settings = {"TOOZ_TEST_HTTP_URL": cluster.url(node), "TOOZ_TEST_ETCD_PORT": port}
        yield from pytest(run, copy / "tests/test_etcd3gw.py", run.folder, settings)


def etcdctl(run: Run) -> Iterator[Result]:
    for name, test in walk.TESTS.items():
        if run.wants(name):
            try:
                with Cluster(run.options, run.folder, tls=name.startswith("tls")) as cluster:
                    test(walk.Etcdctl(cluster))
            except (Failure, OSError, LookupError, ValueError) as failure:
                yield name, f"{type(failure).__name__}: {failure}"
            else:
                yield name, None
    if not run.options.only:
        run.known.add("every_command")
        missed = walk.commands_not_run()
        yield "every_command", f"no test has run {missed}" if missed else None


SUITES: dict[str, Callable[[Run], Iterator[Result]]] = {
    "etcd-client": crate,
    "etcd3": etcd3,
    "etcd3gw": etcd3gw,
    "etcdctl": etcdctl,
}


def judge(suite: str, run: Run) -> Counter[str]:
    counts: Counter[str] = Counter()

    def note(verdict: str, test: str, detail: str) -> None:
        counts[verdict] += 1
        print(f"{suite} {test}: {verdict}: {detail.strip()[-5000:]}".replace("\n", "\n    "), flush=True)

    try:
        for test, problem in SUITES[suite](run):
            if test in run.exceptions and problem:
                note("failed as listed", test, run.exceptions[test][1])
            elif test in run.exceptions:
                note("WRONG", test, "it passes; remove it from exceptions")
            elif problem:
                note("WRONG", test, problem)
            else:
                counts["passed"] += 1
    except Failure as failure:
        note("WRONG", "as a whole", str(failure))
        return counts
    for test, (_, reason) in run.exceptions.items():
        if run.options.only in test and test not in run.known:
            note("WRONG", test, "it is in exceptions, but does not exist")
        elif run.options.only in test and run.leaves_out(test):
            note("left out", test, reason)
    return counts


def main() -> int:
    parser = common_arguments("tests/etcd/clients")
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"any of {', '.join(SUITES)}; by default all")
    parser.add_argument("--only", default="", metavar="TEXT", help="only tests with this in their names")
    parser.add_argument("--cache", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"no such suite: {', '.join(unknown)}")
    results = {}
    for suite in options.suites or SUITES:
        with workplace(options.keep) as folder:
            exceptions = read_exceptions(suite, "etcd" if options.real_etcd else "calamus")
            results[suite] = judge(suite, Run(options, folder, exceptions))
    verdicts = ("passed", "failed as listed", "left out", "WRONG")
    print()
    for suite, counts in results.items():
        print(f"{suite}: {counts.total()} tests: {', '.join(f'{counts[each]} {each.lower()}' for each in verdicts)}")
    ran = any(counts.total() for counts in results.values())
    return 0 if ran and not any(counts["WRONG"] for counts in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
