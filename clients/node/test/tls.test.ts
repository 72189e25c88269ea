import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { type AddressInfo, connect, createServer } from "node:net";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { after, test } from "node:test";
import { inspect } from "node:util";
import { Client, type ClientOptions } from "calamus-client";
import { BINARY, Cluster, execute, times } from "./cluster.js";

const cluster = await Cluster.start({ nodes: 1, tls: true });
const { certs, endpoints } = cluster;
const admin = join(certs, "admin");
const password = readFileSync(join(certs, "ann.password"), "utf8").trim();

after(() => cluster[Symbol.asyncDispose]());
process.on("warning", (warning) => assert.fail(warning));

test("a certificate signs in", async () => {
  await using db = await Client.connect(endpoints, { certs: admin });
  assert.equal(await db.add("accounts", "n", 1n), 1n);
});

test("a password gives the user's rights, and a rejected token is replaced", async () => {
  await using db = await Client.connect(endpoints, { certs, user: "ann", password });
  await assert.rejects(db.put("accounts", "k", "v"), { reason: "permission_denied" });
  assert.ok(!inspect(db, { depth: null }).includes(password));
  await times(20, () => db.add("greetings", "n", 1n));

  // Setting a password ends the user's tokens, even if it is the same.
  const change = ["user", "change", "ann", "--set-password", "--certs", admin];
  await cluster.cli(change, { CALAMUS_NEW_PASSWORD: password });
  await times(20, () => db.add("greetings", "n", 1n));
  assert.equal(await db.getInt("greetings", "n"), 40n);
});

test("refusals name their reason", async () => {
  const refusals: Record<string, ClientOptions> = {
    tls_required: {},
    not_signed_in: { certs },
    bad_credentials: { certs, user: "ann", password: "open sesame" },
    bad_certificate: { certs: cluster.folder },
  };
  for (const [reason, options] of Object.entries(refusals)) {
    await assert.rejects(Client.connect(endpoints, options), { name: "ConnectError", reason });
  }
  await assert.rejects(Client.connect(endpoints, { user: "ann", password }), /`certs` for TLS/);
});

test("a node of another authority is not trusted", async () => {
  const other = join(cluster.folder, "other");
  await execute(BINARY, ["pki", "init", other], { env: {} });
  const ca = readFileSync(join(other, "ca.crt"));
  await assert.rejects(
    Client.connect(endpoints, { certs: { ca }, timeoutMs: 3000 }),
    /certificate/,
  );
});

test("a node is not trusted at an address that its certificate lacks", async (t) => {
  const nodePort = Number(endpoints.split(":")[1]);
  const relay = createServer((socket) => {
    pipeline(socket, connect(nodePort, "127.0.0.1"), socket, () => socket.destroy());
  });
  await once(relay.listen(0, "127.0.0.2"), "listening");
  t.after(() => relay.close());
  const alias = `127.0.0.2:${(relay.address() as AddressInfo).port}`;
  await assert.rejects(Client.connect(alias, { certs: admin, timeoutMs: 3000 }), /does not match/);
});
