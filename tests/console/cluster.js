// A cluster that the testbed runs, and the commands of calamus that act on it. All of it ends with this process.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { promisify } from "node:util";
import { Testbed } from "../testbed/callers/testbed.mjs";

/** @typedef {import("../testbed/callers/testbed.mjs").Node} Member */

/** The caller's settings must not reach the test's clusters. */
const ENVIRONMENT = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("CALAMUS_")));

export class Cluster {
  testbed = new Testbed();
  dir = "";
  certs = "";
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
      for (const child of this.#children) child.kill("SIGKILL");
    });
  }

  /** @param {{nodes?: number, replicas?: number}} size */
  async start(size = {}) {
    const formed = await this.testbed.form(this.binary, { tls: this.tls, ...size });
    this.dir = formed.folder;
    this.certs = join(formed.folder, "certs");
    this.members = formed.members;
    this.replicas = formed.replicas;
    this.#environment.CALAMUS_ENDPOINTS = this.members.map(({ address }) => address).join(",");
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
    /** @type {Member} */
    const leader = await this.testbed.call("leader");
    return { leader, followers: this.members.filter(({ name }) => name !== leader.name) };
  }

  /** @param {string} name */
  async kill(name) {
    await this.testbed.call("kill", { name });
  }

  /** @type {(member: Member, ...flags: string[]) => Promise<void>} */
  async restart({ name }, ...flags) {
    await this.testbed.call("restart", { name, flags });
  }

  /** @param {Member} member */
  origin({ address }) {
    return `${this.tls ? "https" : "http"}://${address}`;
  }

  async stop() {
    const running = this.#children.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(running.map((child) => child.kill("SIGKILL") && once(child, "exit")));
    await this.testbed.close();
  }
}
