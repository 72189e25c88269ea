"""Twelve concurrent transfers compete for money that suffices for ten."""

import asyncio
import os

from calamus_client.aio import Client, Transaction, transactional


@transactional
async def open_account(txn: Transaction, name: str, balance: int) -> None:
    txn.delete("example-bank", name)
    txn.add("example-bank", name, balance)


@transactional
async def transfer(txn: Transaction, source: str, target: str, amount: int) -> bool:
    if await txn.get_int("example-bank", source) < amount:
        return False
    txn.add("example-bank", source, -amount)
    txn.add("example-bank", target, amount)
    return True


async def main() -> None:
    async with Client(os.environ.get("CALAMUS_ENDPOINTS", "127.0.0.1:7001")) as db:
        await open_account(db, "anna", 100)
        await open_account(db, "ben", 0)
        paid = await asyncio.gather(*(transfer(db, "anna", "ben", 10) for _ in range(12)))
        balance = await db.run(lambda txn: txn.get_int("example-bank", "ben"))
        print(f"{sum(paid)} transfers, and ben has {balance}")  # 10 transfers, and ben has 100


asyncio.run(main())
