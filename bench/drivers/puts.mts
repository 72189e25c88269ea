// Keeps puts in flight, for `calamus-bench transactions`. The one argument is a `Task` as JSON.
// The program prints the number of puts within the measured time.

import { randomBytes, randomInt } from "node:crypto";
import { Client } from "calamus-client";
import { Etcd3 } from "etcd3";

const DISTINCT_VALUES = 64;
/** Each round is a new process, whose code is slow until Node has optimised it. */
const COMPILER_WARM_UP_MS = 2000;

type Put = (key: string, value: Buffer) => Promise<unknown>;

interface Task {
  system: "calamus" | "etcd";
  address: string;
  in_flight: number;
  keys: number;
  value_bytes: number;
  warm_up_seconds: number;
  seconds: number;
}

async function countPuts(task: Task, put: Put): Promise<number> {
  const values = Array.from({ length: DISTINCT_VALUES }, () => randomBytes(task.value_bytes));
  // A client may connect only when it is first used.
  await put("first", values[0]);
  const begin = performance.now() + task.warm_up_seconds * 1000 + COMPILER_WARM_UP_MS;
  const end = begin + task.seconds * 1000;
  let puts = 0;

  async function writer(): Promise<void> {
    while (true) {
      const digits = String(randomInt(task.keys)).padStart(10, "0");
      await put(`put-${digits}`, values[randomInt(DISTINCT_VALUES)]);
      const now = performance.now();
      if (now >= end) return;
      if (now >= begin) puts += 1;
    }
  }

  await Promise.all(Array.from({ length: task.in_flight }, writer));
  return puts;
}

async function measureCalamus(task: Task): Promise<number> {
  const client = await Client.connect(task.address);
  try {
    return await countPuts(task, (key, value) => client.put("bench", key, value));
  } finally {
    await client.close();
  }
}

async function measureEtcd(task: Task): Promise<number> {
  const client = new Etcd3({ hosts: task.address });
  try {
    return await countPuts(task, (key, value) => client.put(key).value(value).exec());
  } finally {
    client.close();
  }
}

const task: Task = JSON.parse(process.argv[2]);
const measure = task.system === "calamus" ? measureCalamus : measureEtcd;
console.log(JSON.stringify({ puts: await measure(task) }));
