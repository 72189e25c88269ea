"""Injects each fault under a real Prometheus, and compares the alerts that fire with those that should."""

import json
import re
import signal
import sys
import time
from contextlib import ExitStack

import etcd
from faults import FAULTS
from rig import LIMIT_SECONDS, MONITORING, RULES, Rig

# A fault stays this long after its own alerts have fired, so that a wrong one has the time to fire too.
LINGER_SECONDS = 6


def try_fault(rig: Rig, name: str, is_busy: bool) -> list[str]:
    """Returns what is wrong."""
    fault, expected = FAULTS[name][0], set(FAULTS[name][1].split())
    end = None
    for _ in fault(rig):
        end = end or time.monotonic() + LIMIT_SECONDS
        if expected <= rig.fired():
            end = min(end, time.monotonic() + LINGER_SECONDS)
        if time.monotonic() > end:
            break
        time.sleep(0.1)
    fired = rig.fired() & expected if is_busy else rig.fired()
    wrong = [f"{alert} did not fire" for alert in expected - fired] + [f"{alert} fired" for alert in fired - expected]
    return wrong + rig.missing_series()


def run_dashboard_queries(rig: Rig, job: str) -> None:
    """Raises an error if Prometheus rejects a query."""
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", []):
            rig.query(target["expr"].replace("$job", job).replace("$__rate_interval", "1m"))


def main(binary: str, *arguments: str) -> int:
    names = [argument for argument in arguments if argument != "--busy"]
    tried = {alert for _, alerts in FAULTS.values() for alert in alerts.split()}
    if unmatched := tried ^ set(re.findall(r"alert: Calamus(\w+)", RULES)):
        sys.exit(f"each alert needs a fault, and each fault a rule: {unmatched}")
    known = [*FAULTS, "etcd"]
    if unknown := set(names) - set(known):
        sys.exit(f"there is no fault {unknown}; there are {', '.join(known)}")
    failures = 0
    for name in names or known:
        with ExitStack() as stack:
            rules, job = (etcd.RULES, etcd.JOB) if name == "etcd" else (RULES, {"job_name": "calamus"})
            rig = Rig(binary, stack, rules, job)
            try:
                wrong = etcd.try_alerts(rig) if name == "etcd" else try_fault(rig, name, "--busy" in arguments)
                run_dashboard_queries(rig, job["job_name"])
            except (OSError, RuntimeError) as error:
                wrong = [repr(error), rig.testbed.log_ends()]
        alerts = " ".join(sorted(etcd.ALERTS)) if name == "etcd" else FAULTS[name][1]
        print(f"{name:20}", f"WRONG: {'; '.join(wrong)}" if wrong else f"ok: {alerts or 'none'}", flush=True)
        failures += bool(wrong)
    return min(failures, 1)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(*sys.argv[1:]))
