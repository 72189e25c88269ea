// Walks through the console as its users do. `run` describes the arguments.

import { resolve } from "node:path";
import { parseArgs } from "node:util";
import { chromium } from "playwright-core";
import { Cluster } from "./cluster.js";
import * as access from "./walk-access.js";
import * as cluster from "./walk-cluster.js";
import * as data from "./walk-data.js";
import * as replicas from "./walk-replicas.js";

const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: { sources: { type: "boolean" }, pictures: { type: "string" } },
});
const binary = resolve(positionals[0]);

// An exit ends the clusters and the browser; a signal's default action would not.
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));

/**
 * Runs steps in order. Each is named for what it proves.
 * @type {<T>(steps: Record<string, (stage: T) => Promise<void>>, stage: T) => Promise<void>}
 */
async function walk(steps, stage) {
  for (const [name, step] of Object.entries(steps)) {
    const start = performance.now();
    await step(stage).catch((error) => {
      console.error(`FAILED  ${name}`);
      throw error;
    });
    console.log(`ok  ${((performance.now() - start) / 1000).toFixed(1).padStart(4)} s  ${name}`);
  }
}

const [browser, plain, secure] = await Promise.all([
  chromium.launch({ executablePath: process.env.CALAMUS_BROWSER, args: ["--disable-gpu", "--disable-quic"] }),
  new Cluster(binary, { tls: false }).start(),
  new Cluster(binary, { tls: true }).start("--replicas", "1"),
]);
const setup = { browser, ...options };

const stage = await data.prepare(setup, plain);
await walk(data.steps, stage);
await stage.tab.close();
await walk(access.steps, { setup, cluster: secure });
await secure.stop();
await walk(cluster.steps, { setup, cluster: plain });
await plain.stop();
const followed = await new Cluster(binary, { tls: false }).start("--nodes", "1", "--replicas", "2");
await walk(replicas.steps, { setup, cluster: followed });
await Promise.all([followed.stop(), browser.close()]);
