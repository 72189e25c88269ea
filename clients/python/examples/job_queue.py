"""Four workers share a queue. If one dies, its claim expires, and its job can be claimed again."""

import os
from concurrent.futures import ThreadPoolExecutor

from calamus_client import Client, Entry, Transaction, op, transactional


@transactional
def claim(txn: Transaction, worker: str) -> Entry | None:
    claimed = {entry.key for entry in txn.scan("example-claims")}
    for job in txn.scan("example-jobs", limit=len(claimed) + 1):
        if job.key not in claimed:
            txn.put("example-claims", job.key, worker, ttl=30)
            return job
    return None


@transactional
def finish(txn: Transaction, job: Entry, result: bytes) -> bool:
    if txn.get("example-jobs", job.key) != job:
        return False  # The claim expired, and another worker finished first.
    txn.delete("example-jobs", job.key)
    txn.delete("example-claims", job.key)
    txn.put("example-results", job.key, result)
    return True


def work(worker: str) -> int:
    finished = 0
    while job := claim(db, worker):
        finished += finish(db, job, job.value.upper())
    return finished


with Client(os.environ.get("CALAMUS_ENDPOINTS", "127.0.0.1:7001")) as db, ThreadPoolExecutor(4) as workers:
    db.txn(*(op.put_next("example-jobs", "", f"letter {number}") for number in range(20)))
    print(sum(workers.map(work, ["w1", "w2", "w3", "w4"])), "jobs done")  # 20 jobs done
