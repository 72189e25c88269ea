// Concurrent transfers never overdraw an account, and never lose money.
import { Client, encodeInt } from "calamus-client";

const db = await Client.connect(process.env.CALAMUS_ENDPOINTS ?? "127.0.0.1:7001");

function transfer(from: string, to: string, amount: bigint): Promise<boolean> {
  return db.run(async (txn) => {
    if ((await txn.getInt("bank", from)) < amount) return false;
    txn.add("bank", from, -amount);
    txn.add("bank", to, amount);
    return true;
  });
}

await db.run((txn) => {
  txn.put("bank", "anna", encodeInt(100n));
  txn.put("bank", "ben", encodeInt(0n));
});
const paid = await Promise.all(Array.from({ length: 5 }, () => transfer("anna", "ben", 30n)));

console.log(`${paid.filter(Boolean).length} of 5 paid`); // 3 of 5 paid
console.log(await db.getInt("bank", "anna"), await db.getInt("bank", "ben")); // 10n 90n
await db.close();
