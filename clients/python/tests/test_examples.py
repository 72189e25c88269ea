"""The README's programs and the examples, each in a process of its own, print what their comments say."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import Cluster

ROOT = Path(__file__).parent.parent
README_PROGRAMS = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)


def check_output(code: str, cluster: Cluster) -> None:
    env = os.environ | {"CALAMUS_ENDPOINTS": cluster.endpoints}
    ran = subprocess.run(
        [sys.executable, "-W", "error", "-c", code], env=env, capture_output=True, text=True, timeout=90
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    expected = re.findall(r"print\(.*  # (.*)", code)
    assert expected and ran.stdout.splitlines() == expected


@pytest.mark.parametrize("number", range(len(README_PROGRAMS)))
def test_the_readme(cluster: Cluster, number: int) -> None:
    code, replaced = re.subn(r'Client\("[^"]*"', f'Client("{cluster.addresses["n2"]}"', README_PROGRAMS[number])
    assert replaced == 1
    check_output(code, cluster)


@pytest.mark.parametrize("name", ["bank_transfer", "job_queue", "rate_limiter"])
def test_an_example(cluster: Cluster, name: str) -> None:
    code = (ROOT / "examples" / f"{name}.py").read_text()
    assert len(code.splitlines()) < 40
    check_output(code, cluster)
