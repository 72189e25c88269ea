/** Real nodes on loopback, run by `calamus dev`. */

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

export const BINARY = process.env.CALAMUS_BINARY ?? assert.fail("set CALAMUS_BINARY, or run check");
export const execute = promisify(execFile);

/** With `CALAMUS_PARENT`, a child dies with the tests even if they are killed. */
const ENV = { CALAMUS_PARENT: `${process.pid}`, CALAMUS_RESERVE_MIB: "0", CALAMUS_SLOW_MS: "0" };

interface Node {
  name: string;
  address: string;
  process_id: number;
}

export class Cluster implements AsyncDisposable {
  readonly folder = mkdtempSync(join(tmpdir(), "calamus-node-"));
  readonly certs = join(this.folder, "certs");
  nodes: Node[] = [];
  readonly #children: { child: ChildProcess; exit: Promise<unknown> }[] = [];

  static async start(...flags: string[]): Promise<Cluster> {
    const cluster = new Cluster();
    const dev = cluster.spawn(
      "dev",
      "--dir",
      cluster.folder,
      "--first-port",
      "0",
      "--json",
      ...flags,
    );
    for await (const line of createInterface({ input: dev.stdout })) {
      const { event, nodes } = JSON.parse(line);
      if (event !== "started") continue;
      cluster.nodes = nodes;
      return cluster;
    }
    assert.fail("calamus dev ended before its nodes were ready");
  }

  get endpoints(): string {
    return this.nodes.map((node) => node.address).join(",");
  }

  spawn(...words: string[]) {
    const child = spawn(BINARY, words, { env: ENV, stdio: ["ignore", "pipe", "inherit"] });
    this.#children.push({ child, exit: once(child, "exit") });
    return child;
  }

  async cli(words: string[], variables: Record<string, string> = {}): Promise<string> {
    const env = { CALAMUS_ENDPOINTS: this.endpoints, ...variables };
    const { stdout } = await execute(BINARY, words, { env, timeout: 90_000 });
    return stdout;
  }

  async leader(): Promise<Node> {
    await this.cli(["cluster", "wait", "--leader"]);
    const { leader } = JSON.parse(await this.cli(["cluster", "status", "--json"]));
    return this.nodes.find((node) => node.name === leader) ?? assert.fail("no node leads");
  }

  /** Stops nodes until the result is disposed of. */
  freeze(nodes = this.nodes): Disposable {
    const send = (signal: string) => nodes.map((node) => process.kill(node.process_id, signal));
    send("SIGSTOP");
    return { [Symbol.dispose]: () => send("SIGCONT") };
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const { child, exit } of this.#children) {
      child.kill("SIGKILL");
      await exit;
    }
    rmSync(this.folder, { recursive: true, force: true, maxRetries: 10 });
  }
}

/** Polls for a state that nothing announces. */
export async function eventually<T>(look: () => Promise<T | undefined>): Promise<T> {
  const end = performance.now() + 60_000;
  while (performance.now() < end) {
    const found = await look();
    if (found) return found;
    await setTimeout(50);
  }
  assert.fail(`this did not happen in time: ${look}`);
}

export function times<T>(length: number, call: (index: number) => Promise<T>): Promise<T[]> {
  return Promise.all(Array.from({ length }, (_, index) => call(index)));
}
