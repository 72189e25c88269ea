/** Installs the package as a user would, and runs the README and the examples with it. */

import assert from "node:assert/strict";
import { cpSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { after, test } from "node:test";
import { Cluster, execute } from "./cluster.js";

const PACKAGE = resolve(import.meta.dirname, "../..");
const REPOSITORY = resolve(PACKAGE, "../..");

const cluster = await Cluster.start({ nodes: 1 });
after(() => cluster[Symbol.asyncDispose]());

async function run(cwd: string, program: string, ...words: string[]): Promise<string> {
  const env = { ...process.env, CALAMUS_ENDPOINTS: cluster.endpoints, FORCE_COLOR: "0" };
  const { stdout } = await execute(program, words, { cwd, env, timeout: 500_000 });
  return stdout;
}

function newProject(name: string): string {
  const project = join(cluster.folder, name);
  mkdirSync(project);
  writeFileSync(join(project, "package.json"), JSON.stringify({ type: "module" }));
  return project;
}

function programs(): Map<string, string> {
  const readme = readFileSync(join(PACKAGE, "README.md"), "utf8");
  const blocks = [...readme.matchAll(/^```ts\n(.*?)^```/gms)].map((match) => match[1]);
  const all = new Map([["readme.ts", blocks.join("\n")]]);
  for (const name of readdirSync(join(PACKAGE, "examples"))) {
    const source = readFileSync(join(PACKAGE, "examples", name), "utf8");
    assert.ok(source.split("\n").length < 40, `${name} is too long`);
    all.set(name, source);
  }
  return all;
}

test("from a tarball, the README and the examples print what their comments say", async () => {
  const project = newProject("from-tarball");
  const pack = ["pack", "--silent", "--ignore-scripts", "--pack-destination", project];
  const tarball = await run(PACKAGE, "npm", ...pack);
  await run(project, "npm", "install", `./${tarball.trim()}`);

  const sources = programs();
  for (const [name, source] of sources) writeFileSync(join(project, name), source);
  const tsc = join(PACKAGE, "node_modules/.bin/tsc");
  const flags = [
    "--module",
    "nodenext",
    "--target",
    "es2025",
    "--lib",
    "es2025",
    "--types",
    "node",
  ];
  await run(project, tsc, "--strict", ...flags, ...sources.keys());
  for (const [name, source] of sources) {
    const comments = [...source.matchAll(/console\.log.*; \/\/ (.*\n)/g)].map((match) => match[1]);
    const printed = await run(project, process.execPath, name.replace(/ts$/, "js"));
    assert.equal(printed, comments.join(""));
  }
});

test("from a git URL, it builds itself, and also loads with require", async () => {
  // A copy of the working tree, so that the test covers changes that are not committed.
  const origin = join(cluster.folder, "origin");
  const filter = (path: string) => !path.endsWith("node_modules");
  for (const part of ["clients/node", "proto/calamus"]) {
    cpSync(join(REPOSITORY, part), join(origin, part), { recursive: true, filter });
  }
  const author = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"];
  await run(origin, "git", "init");
  await run(origin, "git", "add", ".");
  await run(origin, "git", ...author, "commit", "--no-gpg-sign", "-m", "Copy");

  const project = newProject("from-git");
  const pnpm = join(PACKAGE, "node_modules/.bin/pnpm");
  const commit = await run(origin, "git", "rev-parse", "HEAD");
  const url = `git+file://${origin}#${commit.trim()}&path:clients/node`;
  const store = join(cluster.folder, "store");
  const builds = [`--allow-build=calamus-client@${url}`, "--allow-build=!protobufjs"];
  await run(project, pnpm, "add", ...builds, url, "--store-dir", store);
  const program = `
    require("calamus-client").Client.connect(process.env.CALAMUS_ENDPOINTS)
      .then((db) => db.add("git", "n", 7n))
      .then(console.log);`;
  assert.equal(await run(project, process.execPath, "--eval", program), "7n\n");
});
