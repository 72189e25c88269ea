import faulthandler
import os
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing

import pytest
from cluster import Cluster, running
from relay import Relay

from calamus_client import Client


def pytest_configure() -> None:
    if "CALAMUS_BINARY" not in os.environ:
        raise pytest.UsageError("the tests need real nodes: set CALAMUS_BINARY, or run clients/python/check")
    # A hung run prints its stacks and ends.
    faulthandler.dump_traceback_later(600, exit=True, file=os.dup(sys.stderr.fileno()))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("plain")) as cluster:
        yield cluster


@pytest.fixture
def db(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=60) as db:
        yield db


@pytest.fixture
def relay(cluster: Cluster) -> Iterator[Relay]:
    with closing(Relay(cluster.addresses["n1"])) as relay:
        yield relay


@pytest.fixture
def other_relay(cluster: Cluster) -> Iterator[Relay]:
    with closing(Relay(cluster.addresses["n2"])) as relay:
        yield relay


@pytest.fixture
def relayed(relay: Relay) -> Iterator[Client]:
    with Client(relay.address, timeout=60) as db:
        yield db


@pytest.fixture
def tree() -> str:
    return uuid.uuid4().hex
