"""Installs the repository's clients. They are built in copies, so their own checks may run at the same time."""

import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

NAMES = ["rust", "python", "asyncio", "node"]
ROOT = Path(__file__).parents[3]
TOOLS = Path(sys.prefix)


def command(name: str, binary: Path, reuse: bool) -> list[str]:
    """Returns the command that starts the client's driver. Exits if the client cannot be installed."""
    if name == "rust":
        return [str(find_rust(binary))]
    if name == "node":
        return ["node", str(install_node(reuse))]
    driver = ROOT / "clients/python/tests/driver.py"
    flags = ["--asyncio"] if name == "asyncio" else []
    return ["env", f"PYTHONPATH={install_python(reuse)}", sys.executable, str(driver), *flags]


def find_rust(binary: Path) -> Path:
    driver = binary.with_name("calamus-conformance-driver")
    if not driver.is_file():
        sys.exit(f"{driver} is missing: build it with `cargo build --workspace --bins`")
    return driver


@cache
def install_python(reuse: bool) -> Path:
    installed = TOOLS / "python"
    if reuse and installed.is_dir():
        return installed
    shutil.rmtree(installed, ignore_errors=True)
    with tempfile.TemporaryDirectory() as work:
        package = copy_sources("clients/python", Path(work))
        flags = ["--no-index", "--no-deps", "--no-build-isolation", "--target", str(installed)]
        run_quietly(package, sys.executable, "-m", "pip", "install", *flags, ".")
    return installed


def install_node(reuse: bool) -> Path:
    work = TOOLS / "node"
    driver = work / "clients/node/build/test/driver.js"
    if reuse and driver.is_file():
        return driver
    shutil.rmtree(work, ignore_errors=True)
    package = copy_sources("clients/node", work)
    run_quietly(package, "npm", "ci", "--no-audit", "--no-fund")
    run_quietly(package, "npm", "run", "build:test")
    return driver


def copy_sources(client: str, work: Path) -> Path:
    built = shutil.ignore_patterns("node_modules", "build", "dist")
    for folder in (client, "proto/calamus"):
        shutil.copytree(ROOT / folder, work / folder, ignore=built)
    return work / client


def run_quietly(folder: Path, *command: str) -> None:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{done.stdout}{done.stderr}cannot install a client: `{' '.join(command)}` failed in {folder}")
