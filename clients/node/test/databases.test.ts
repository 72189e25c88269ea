import assert from "node:assert/strict";
import { test } from "node:test";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { Client } from "calamus-client";
import { Cluster, times } from "./cluster.js";

test("a client reaches only its own database", async (t) => {
  await using cluster = await Cluster.start({ nodes: 1 });
  // As an older node does, this server answers each prefixed path with UNIMPLEMENTED.
  const server = new grpc.Server();
  t.after(() => server.forceShutdown());
  const bind = promisify(server.bindAsync.bind(server));
  const older = `127.0.0.1:${await bind("127.0.0.1:0", grpc.ServerCredentials.createInsecure())}`;

  const options = { database: "shop", readFrom: "endpoints", timeoutMs: 60_000 } as const;
  await assert.rejects(Client.connect(cluster.endpoints, { database: "../shop" }), TypeError);
  await assert.rejects(Client.connect(older, { ...options, timeoutMs: 1000 }), /only the default/);
  await assert.rejects(Client.connect(cluster.endpoints, options), { reason: "no_such_database" });

  await using db = await Client.connect(cluster.endpoints, { timeoutMs: 60_000 });
  const databases = db.databases();
  const first = await databases.create("shop");
  assert.equal((await databases.configure("shop", { maxBytes: 2 ** 33 })).maxBytes, 2 ** 33);
  assert.ok((await databases.move("shop", ["n1"])).isPinned);
  await using shop = await Client.connect([older, cluster.endpoints], options);
  const watch = await shop.watch("orders");
  await times(50, (n) => shop.put("orders", `${n}`, "paid"));
  assert.equal(await shop.count("orders"), 50);
  assert.deepEqual(await db.trees(), []);

  await databases.drop("shop");
  const watchToTheEnd = async () => {
    for await (const _ of watch);
  };
  await assert.rejects(watchToTheEnd, { reason: "no_such_database" });
  await databases.create("shop");
  await assert.rejects(shop.put("orders", "late", "paid"), /was dropped.*other_cluster/);
  assert.equal((await databases.undrop("shop", { newName: "former" })).id, first.id);
  const names = (await databases.list()).map((info) => info.name);
  assert.deepEqual(names, ["former", "shop"]);
});
