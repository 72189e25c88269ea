import assert from "node:assert/strict";
import { test } from "node:test";

// The package does not export these modules.
const load = (path: string) => import(new URL(path, import.meta.resolve("calamus-client")).href);
const { Nodes } = await load("discovery/nodes.js");
const { Router } = await load("discovery/router.js");
const { Role } = await load("proto.js");

const ERA = 1_000_000_000n;

/** The choice of a client whose leader `a:1` leads no more, while `b:1` leads a lower term. */
async function choice(knownTerm: bigint, lowerTerm: bigint, stillVotes: boolean): Promise<string> {
  const leader = { clusterId: "ours", version: "", voter: true, role: Role.ROLE_LEADER };
  const known = { ...leader, term: knownTerm, leaderAddress: "a:1" };
  const deposed = { ...known, role: Role.ROLE_FOLLOWER, voter: stillVotes, leaderAddress: "" };
  const rival = { ...leader, term: lowerTerm, leaderAddress: "b:1" };

  const nodes = new Nodes(["a:1", "b:1"], {});
  nodes.ask = async (peer: { address: string }) => (peer.address === "a:1" ? deposed : rival);
  nodes.learnMembers = async () => undefined;
  const peers = new Map(["a:1", "b:1"].map((address) => [address, { address }]));
  nodes.peer = (address: string) => peers.get(address);
  nodes.bind([known]);
  const peer = await new Router(nodes).search([]);
  return peer.address;
}

test("a rival promotion with a lower term replaces a lost leader", async () => {
  assert.equal(await choice(ERA + 9n, ERA + 1n, false), "b:1");
});

test("a leader that was replaced is no rival", async () => {
  assert.equal(await choice(ERA + 9n, ERA + 1n, true), "a:1");
  assert.equal(await choice(ERA + 9n, 1n, false), "a:1");
  assert.equal(await choice(9n, 1n, false), "a:1");
});
