// Signing in, and what each user gets to see, on a cluster with TLS and access control.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { Tab, shows } from "./tab.js";

/** @typedef {{setup: import("./tab.js").Setup, cluster: import("./cluster.js").Cluster}} Stage */

/** @type {(tab: Tab, password: string) => Promise<void>} */
async function enterPassword(tab, password) {
  await tab.page.getByLabel("Password").fill(password);
  await tab.page.keyboard.press("Enter");
}

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
export const steps = {
  async "signs in by password, and offers a reader only reading"({ setup, cluster }) {
    const file = join(cluster.dir, "password");
    await writeFile(file, "the first password");
    await cluster.load("orders", ["asia/1", "eu/1", "eu/2", "us/1", "za/1"]);
    await cluster.put("secrets", "key", "value");
    for (const prefix of ["eu/", "za/"]) {
      await cluster.run(["role", "grant", "support", "--read", "--tree", "orders", "--prefix", prefix]);
    }
    await cluster.run(["user", "add", "rita", "--role", "support", "--new-password-file", file]);

    const tab = await Tab.open(setup, cluster.origin(cluster.members[1]));
    await tab.page.getByLabel("User").fill("rita");
    await enterPassword(tab, "a wrong password");
    await shows(tab.page.getByRole("alert"), "password is wrong");
    await tab.look("sign-in");
    await enterPassword(tab, "the first password");
    await shows(tab.page.getByRole("banner"), /Connected\s*rita/);
    assert.deepEqual(await tab.views.allTextContents(), ["Data", "Locks"]);
    assert.deepEqual(await tab.page.context().storageState(), { cookies: [], origins: [] });

    await tab.openTree("orders");
    assert.deepEqual(await tab.panel("Trees").getByRole("link").allTextContents(), ["orders"]);
    await tab.lists(["eu/1", "eu/2", "za/1"]);
    await tab.look("reader");
    await tab.press("eu/1");
    await shows(tab.entry, '"id": "eu/1"');
    assert.equal(await tab.page.getByRole("button", { name: /Add|Edit|Delete|Drop/ }).count(), 0);
    await tab.press("Close");

    // A new password ends the user's tokens.
    await writeFile(file, "the second password");
    await cluster.run(["user", "change", "rita", "--new-password-file", file]);
    await shows(tab.page.getByRole("dialog"), "Your sign-in has ended");
    await enterPassword(tab, "the second password");
    await tab.page.getByRole("dialog").waitFor({ state: "detached" });
    await tab.type("Key", "us/1");
    await tab.press("Look up");
    await shows(tab.entry, "may not read");
    await tab.press("Close");

    await tab.press("Sign out");
    await shows(tab.page.getByRole("dialog"), "Sign in to");
    assert.equal(await tab.page.getByText("eu/1").count(), 0);
    await tab.close();
  },

  async "signs in on a replica"({ setup, cluster }) {
    const tab = await Tab.open(setup, cluster.origin(cluster.replicas[0]));
    await tab.page.getByLabel("User").fill("rita");
    await enterPassword(tab, "the second password");
    await shows(tab.page.getByRole("banner"), /Connected\s*rita/);
    await tab.openTree("orders");
    await tab.lists(["eu/1", "eu/2", "za/1"]);
    await tab.close();
  },

  async "knows the admin by the browser's certificate"({ setup, cluster }) {
    const origin = cluster.origin(cluster.members[0]);
    const [certPath, keyPath] = ["tls.crt", "tls.key"].map((name) => join(cluster.certs, "admin", name));
    const tab = await Tab.open(setup, origin, { clientCertificates: [{ origin, certPath, keyPath }] });
    await shows(tab.page.getByRole("banner"), /Healthy\s*admin/);
    await tab.openTree("secrets");
    await tab.press("key");
    await tab.press("Delete");
    await tab.press("Delete it");
    await shows(tab.entry, "Deleted.");
    await tab.close();
  },
};
