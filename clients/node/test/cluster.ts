/** Real nodes on loopback, run by the testbed. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import { type Node, type Shape, Testbed } from "./testbed.mjs";

export const BINARY = process.env.CALAMUS_BINARY ?? assert.fail("set CALAMUS_BINARY, or run check");
export const execute = promisify(execFile);

const environment = { CALAMUS_RESERVE_MIB: "0", CALAMUS_SLOW_MS: "0" };

export class Cluster implements AsyncDisposable {
  private constructor(
    readonly testbed: Testbed,
    readonly folder: string,
    readonly nodes: Node[],
  ) {}

  static async start(shape: Shape = {}): Promise<Cluster> {
    const testbed = new Testbed();
    const { folder, members } = await testbed.form(BINARY, { environment, ...shape });
    return new Cluster(testbed, folder, members);
  }

  get certs(): string {
    return join(this.folder, "certs");
  }

  get endpoints(): string {
    return this.nodes.map((node) => node.address).join(",");
  }

  async cli(words: string[], variables: Record<string, string> = {}): Promise<string> {
    const env = { CALAMUS_ENDPOINTS: this.endpoints, ...variables };
    const { stdout } = await execute(BINARY, words, { env, timeout: 90_000 });
    return stdout;
  }

  leader(): Promise<Node> {
    return this.testbed.call("leader");
  }

  /** Freezes all members until the result is disposed of. */
  async freeze(): Promise<AsyncDisposable> {
    const tellAll = async (command: string) => {
      for (const { name } of this.nodes) await this.testbed.call(command, { name });
    };
    await tellAll("freeze");
    return { [Symbol.asyncDispose]: () => tellAll("thaw") };
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.testbed.close();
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
