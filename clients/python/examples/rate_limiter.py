"""Allows each user five requests a minute, however many servers ask."""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor

from calamus_client import Client, Transaction, transactional


@transactional
def allow(txn: Transaction, user: str) -> bool:
    if txn.get_int("example-rates", user) >= 5:
        return False
    # The first request starts the minute, and the counter is deleted after it.
    txn.add("example-rates", user, 1, ttl=60)
    return True


with Client(os.environ.get("CALAMUS_ENDPOINTS", "127.0.0.1:7001")) as db, ThreadPoolExecutor(4) as servers:
    user = uuid.uuid4().hex
    allowed = servers.map(lambda _: allow(db, user), range(20))
    print(f"{sum(allowed)} of 20 requests allowed")  # 5 of 20 requests allowed
