import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest
from cluster import single_node

from calamus_client import Client, ConnectError, NotCommitted, ReadError, aio


async def put_concurrently(endpoints: str) -> None:
    """Concurrent calls share a stream, which has a path of its own."""
    async with aio.Client(endpoints, database="shop", timeout=60) as shop:
        await asyncio.gather(*(shop.put("orders", f"{n}", "paid") for n in range(50)))


def test_a_client_reaches_only_its_own_database(tmp_path: Path) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(single_node(tmp_path))
        # As an older node does, this server answers each prefixed path with UNIMPLEMENTED.
        older = grpc.server(ThreadPoolExecutor(1))
        older_address = f"127.0.0.1:{older.add_insecure_port('127.0.0.1:0')}"
        older.start()
        stack.callback(older.stop, None)

        with pytest.raises(ValueError, match="cannot name a database"):
            Client(cluster.endpoints, database="../shop")
        with pytest.raises(ConnectError, match="only the default database"):
            Client(older_address, database="shop", timeout=1)
        with pytest.raises(ConnectError, match="no_such_database"):
            Client(cluster.endpoints, database="shop")

        default = stack.enter_context(Client(cluster.endpoints, timeout=60))
        databases = default.databases()
        first = databases.create("shop")
        assert databases.configure("shop", max_bytes=1 << 30).quota.max_bytes == 1 << 30
        assert databases.move("shop", ["n1"]).is_pinned
        both = [older_address, cluster.endpoints]
        shop = stack.enter_context(Client(both, database="shop", read_from="endpoints", timeout=60))
        watch = stack.enter_context(shop.watch("orders"))
        asyncio.run(put_concurrently(cluster.endpoints))
        assert shop.count("orders") == 50
        assert not default.trees()

        databases.drop("shop")
        with pytest.raises(ReadError, match="no_such_database"):
            list(watch)
        databases.create("shop")
        with pytest.raises(NotCommitted, match=r"was dropped.*other_cluster"):
            shop.put("orders", "late", "paid")
        assert databases.undrop("shop", new_name="former").id == first.id
        assert [info.name for info in databases.list()] == ["former", "shop"]
