// A `calamus dev` cluster in a temporary folder, on free ports. Its processes and files end with this process.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";

/** @typedef {{name: string, address: string}} Member */

/** The caller's settings must not reach the test's clusters. */
const ENVIRONMENT = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("CALAMUS_")));

export class Cluster {
  dir = mkdtempSync(join(tmpdir(), "calamus-console-"));
  certs = join(this.dir, "certs");
  /** @type {Member[]} */
  members = [];
  /** @type {Member[]} */
  replicas = [];
  /** @type {import("node:child_process").ChildProcess[]} */
  #children = [];
  /** @type {Record<string, string | undefined>} */
  #environment = { ...ENVIRONMENT };

  /**
   * @param {string} binary
   * @param {{tls: boolean}} options
   */
  constructor(binary, { tls }) {
    this.binary = binary;
    this.tls = tls;
    process.on("exit", () => {
      // The kernel kills the nodes of `dev` with it.
      for (const child of this.#children) child.kill("SIGKILL");
      rmSync(this.dir, { recursive: true, force: true, maxRetries: 10 });
    });
  }

  /** @param {string[]} flags */
  async start(...flags) {
    if (this.tls) flags.push("--tls");
    const dev = this.spawn("dev", "--dir", this.dir, "--first-port", "0", "--json", ...flags);
    let complaints = "";
    dev.stderr.on("data", (text) => (complaints += text));
    const started = await new Promise((resolve, reject) => {
      createInterface(dev.stdout).on(
        "line",
        (line) => JSON.parse(line).event === "started" && resolve(JSON.parse(line)),
      );
      dev.on("error", reject).on("close", () => reject(new Error(`calamus dev has ended: ${complaints}`)));
    });
    this.members = started.nodes;
    this.replicas = started.replicas ?? [];
    this.#environment.CALAMUS_ENDPOINTS = started.endpoints;
    if (this.tls) this.#environment.CALAMUS_CERTS = join(this.certs, "admin");
    return this;
  }

  /**
   * Starts a command that runs until it is killed.
   * @param {string[]} args
   */
  spawn(...args) {
    const child = spawn(this.binary, args, { env: this.#environment });
    this.#children.push(child);
    return child;
  }

  /**
   * Runs a command as the admin, and returns its output.
   * @type {(args: string[], input?: string | Buffer) => Promise<string>}
   */
  async run(args, input) {
    const running = promisify(execFile)(this.binary, args, { env: this.#environment });
    running.child.stdin?.end(input);
    return (await running).stdout;
  }

  /** @type {(tree: string, key: string, value: string | Buffer) => Promise<string>} */
  put(tree, key, value) {
    return this.run(["put", tree, key, "-"], value);
  }

  /**
   * Writes a JSON document under each key.
   * @type {(tree: string, keys: string[]) => Promise<string>}
   */
  load(tree, keys) {
    const documents = keys.map((id, at) => JSON.stringify({ id, items: 1 + (at % 7), paid: at % 3 > 0 }));
    return this.run(["load", "--tree", tree, "--key", "id", "--batch", "10"], documents.join("\n"));
  }

  /** @type {(tree: string, key: string) => Promise<string>} */
  get(tree, key) {
    return this.run(["get", tree, key]);
  }

  /** The leader and the followers, as they are now. */
  async roles() {
    const { leader } = JSON.parse(await this.run(["cluster", "status", "--json"]));
    const [first, ...followers] = this.members.toSorted(
      (a, b) => Number(b.name === leader) - Number(a.name === leader),
    );
    return { leader: first, followers };
  }

  /** @param {string} name */
  async kill(name) {
    process.kill(Number(await readFile(join(this.dir, name, "pid"), "utf8")), "SIGKILL");
  }

  /** @type {(member: Member, ...flags: string[]) => import("node:child_process").ChildProcess} */
  restart({ name }, ...flags) {
    const node = this.spawn("serve", "--dir", join(this.dir, name), ...flags);
    node.stdout.resume();
    node.stderr.resume();
    return node;
  }

  /** @param {Member} member */
  origin({ address }) {
    return `${this.tls ? "https" : "http"}://${address}`;
  }

  async stop() {
    const running = this.#children.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(running.map((child) => child.kill("SIGKILL") && once(child, "exit")));
  }
}
