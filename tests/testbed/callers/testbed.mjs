// Calls calamus-testbed. The README beside its sources says what each command does.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";

/** @typedef {{name: string, address: string}} Node */
/** @typedef {{nodes?: number, replicas?: number, tls?: boolean, environment?: Record<string, string>}} Shape */

/** Its processes and files end with `close`, or else with this process. */
export class Testbed {
  #child;
  #exit;
  #answers;

  constructor() {
    const program = process.env.CALAMUS_TESTBED;
    if (!program) throw new Error("CALAMUS_TESTBED names no program: run these tests by their script");
    this.#child = spawn(program, { stdio: ["pipe", "pipe", "inherit"] });
    this.#exit = once(this.#child, "exit");
    this.#answers = createInterface(this.#child.stdout)[Symbol.asyncIterator]();
  }

  /**
   * Calls may overlap, because the answers come in the order of the commands.
   * @param {string} command
   * @param {object} fields
   * @returns {Promise<any>}
   */
  async call(command, fields = {}) {
    this.#child.stdin.write(`${JSON.stringify({ command, ...fields })}\n`);
    const line = await this.#answers.next();
    if (line.done) throw new Error(`the testbed has ended during \`${command}\``);
    const answer = JSON.parse(line.value);
    if ("error" in answer) throw new Error(answer.error);
    return answer.ok;
  }

  /**
   * Closes the testbed if the cluster does not form.
   * @param {string} program
   * @param {Shape} shape
   * @returns {Promise<{folder: string, members: Node[], replicas: Node[]}>}
   */
  async form(program, shape) {
    try {
      return await this.call("form", { program, nodes: 3, ...shape });
    } catch (error) {
      await this.close();
      throw error;
    }
  }

  async close() {
    this.#child.stdin.end();
    await this.#exit;
  }
}
