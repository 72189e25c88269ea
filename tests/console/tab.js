// A browser tab with the console, which notes every error and every request to another origin.

import assert from "node:assert/strict";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { Schema } from "../../server/host/console/protobuf.js";

/** @typedef {import("playwright-core").Locator} Locator */
/** @typedef {{browser: import("playwright-core").Browser, sources?: boolean, pictures?: string}} Setup */

/** `run` copies the sources of the host and of all features here. */
const SOURCES = fileURLToPath(new URL("served", import.meta.url));
/** @type {Record<string, string>} */
const TYPES = { html: "text/html", css: "text/css", js: "text/javascript" };

const DESKTOP = { width: 1360, height: 900 };
const PHONE = { width: 360, height: 740 };

/** Only a failure waits this long. */
const PATIENCE_MS = 60_000;

/** This name has markup, a slash, and a character that reverses the text after it. */
export const HOSTILE = "<img src=x onerror=alert(1)>/&\u202egnp";
export const SHOWN = "<img src=x onerror=alert(1)>/&\\xe2\\x80\\xaegnp";

export class Tab {
  /** @type {string[]} */
  #faults = [];
  /** The browser logs each failed request as an error. A step that breaks the connection sets this. */
  expectsFailedRequests = false;
  polls = 0;

  /**
   * @param {Setup} setup
   * @param {string} origin
   * @param {import("playwright-core").BrowserContextOptions} [options]
   */
  static async open(setup, origin, options) {
    const context = await setup.browser.newContext({ viewport: DESKTOP, ignoreHTTPSErrors: true, ...options });
    context.setDefaultTimeout(PATIENCE_MS);
    const tab = new Tab(setup, origin, await context.newPage());
    if (setup.sources) await tab.page.route(/\/(console\/[\w-]+\.(js|css))?$/, serveSource);
    await tab.page.goto(origin);
    return tab;
  }

  /**
   * @param {Setup} setup
   * @param {string} origin
   * @param {import("playwright-core").Page} page
   */
  constructor(setup, origin, page) {
    this.setup = setup;
    this.page = page;
    this.views = page.getByRole("navigation", { name: "Views", exact: true }).getByRole("link");
    this.entry = page.getByRole("dialog", { name: "Entry" });
    page.on("pageerror", (error) => this.#faults.push(`uncaught: ${error.stack}`));
    page.on("dialog", (dialog) => this.#faults.push(`a script ran: ${dialog.message()}`) && dialog.dismiss());
    page.on("console", (message) => {
      const isExpected = this.expectsFailedRequests && message.text().includes("net::ERR_");
      if (message.type() === "error" && !isExpected) this.#faults.push(`logged: ${message.text()}`);
    });
    page.on("request", (request) => {
      if (new URL(request.url()).origin !== origin) this.#faults.push(`left the origin: ${request.url()}`);
      if (request.url().endsWith("/Status")) this.polls++;
    });
  }

  /** @param {string} name */
  panel(name) {
    return this.page.getByRole("region", { name, exact: true });
  }

  /**
   * Presses a button of the open dialog or, without one, of the page.
   * @param {string} name
   */
  async press(name) {
    const scope = (await this.page.getByRole("dialog").count()) ? this.page.getByRole("dialog") : this.page;
    await scope.getByRole("button", { name, exact: true }).click();
  }

  /** @type {(name: string, text: string) => Promise<void>} */
  async type(name, text) {
    const scope = (await this.page.getByRole("dialog").count()) ? this.page.getByRole("dialog") : this.page;
    await scope.getByRole("textbox", { name, exact: true }).fill(text);
  }

  /**
   * Fills in fields of a form, and presses Enter.
   * @param {Record<string, string>} fields
   */
  async submit(fields) {
    for (const [name, text] of Object.entries(fields)) await this.type(name, text);
    await this.page.keyboard.press("Enter");
  }

  /** @param {string} view the text of its tab */
  async go(view) {
    const link = this.page.getByRole("navigation").getByRole("link", { name: view, exact: true });
    await link.click();
    await link.and(this.page.locator("[aria-current]")).waitFor();
  }

  /** @param {string} name */
  async openTree(name) {
    await this.go("Data");
    await this.panel("Entries").waitFor({ state: "hidden" });
    await this.panel("Trees").getByRole("link", { name, exact: true }).click();
    await shows(this.panel("Entries").getByRole("status"), /\d+ entr/);
  }

  /**
   * Opens a view of the group "Data", and an index or a collection in it.
   * @type {(view: string, name?: string) => Promise<void>}
   */
  async openItem(view, name) {
    await this.go("Data");
    for (const text of name ? [view, name] : [view]) {
      // Each click reads the list again, and then the first page of the chosen item.
      const listed = this.page.waitForResponse(/(Indexes\/List|ListCollections)$/);
      const link = this.page.getByRole("link", { name: text, exact: true });
      await link.click();
      await listed;
      await link.and(this.page.locator("[aria-current]")).waitFor();
      await this.page.locator("[aria-busy]:visible").waitFor({ state: "detached" });
    }
  }

  /**
   * Makes a call from the page, to prepare data that no view writes.
   * @type {(method: string, request: object) => Promise<void>}
   */
  async call(method, request) {
    const call = { module: "/console/rpc.js", method, request };
    await this.page.evaluate(async ({ module, method, request }) => {
      const { Connection } = await import(module);
      await new Connection().call(method, request);
    }, call);
  }

  /**
   * Waits for a page of entries, and checks that it has exactly these keys.
   * @param {string[]} keys
   */
  async lists(keys, panel = "Entries") {
    const cells = this.panel(panel).getByRole("rowheader");
    for (const at of [0, keys.length - 1]) await cells.nth(at).getByText(keys[at], { exact: true }).waitFor();
    await cells.nth(keys.length).waitFor({ state: "detached" });
    assert.deepEqual(await cells.allTextContents(), keys);
  }

  /**
   * Checks that the page fits a phone as it is now, and saves pictures if they are wanted.
   * @param {string} name
   */
  async look(name) {
    const { page, setup } = this;
    for (const [device, viewport] of Object.entries({ phone: PHONE, desktop: DESKTOP })) {
      await page.setViewportSize(viewport);
      const overflowing = await page.evaluate(() =>
        [...document.querySelectorAll("html, dialog, .panel, .scroll")]
          .filter((element) => element.scrollWidth > element.clientWidth)
          .map((element) => `${element.tagName}: ${element.textContent?.slice(0, 40)}`),
      );
      for (const colorScheme of setup.pictures ? /** @type {const} */ (["dark", "light"]) : []) {
        await page.emulateMedia({ colorScheme });
        await page.screenshot({
          path: join(setup.pictures ?? "", `${name}-${device}-${colorScheme}.png`),
          fullPage: true,
        });
      }
      assert.deepEqual(overflowing, [], `${name} is too wide for a ${device}`);
    }
  }

  /**
   * Changes each later response of a method, such as "Cluster/Status", before the page gets it.
   * @type {(method: string, change: (message: Record<string, any>) => void) => Promise<void>}
   */
  async alter(method, change) {
    const descriptors = await fetch(new URL("/console/schema.pb", this.page.url()));
    const schema = new Schema(new Uint8Array(await descriptors.arrayBuffer()));
    const { output } = schema.method(`/calamus.v1.${method}`);
    await this.page.route(`**/calamus.v1.${method}`, async (route) => {
      const response = await route.fetch();
      const body = await response.body();
      const end = 5 + body.readUint32BE(1);
      const message = schema.decode(output, new Uint8Array(body.subarray(5, end)));
      change(message);
      const altered = schema.encode(output, message);
      body.writeUint32BE(altered.length, 1);
      await route.fulfill({ response, body: Buffer.concat([body.subarray(0, 5), altered, body.subarray(end)]) });
    });
  }

  /**
   * The node executes the next call of this method, and the page gets no answer.
   * @param {string} method
   */
  async loseAnswer(method) {
    this.expectsFailedRequests = true;
    const lose = async (/** @type {import("playwright-core").Route} */ route) => {
      await route.fetch();
      await route.abort();
    };
    await this.page.route(`**/calamus.v1.${method}`, lose, { times: 1 });
  }

  async close() {
    await this.page.unrouteAll({ behavior: "ignoreErrors" });
    await this.page.context().close();
    assert.deepEqual(this.#faults, []);
  }
}

/**
 * Waits until an element has this text.
 * @type {(element: Locator, text: string | RegExp) => Promise<void>}
 */
export async function shows(element, text) {
  try {
    await element.filter({ hasText: text }).first().waitFor();
  } catch (cause) {
    throw new Error(`expected ${text} in ${element}, found ${JSON.stringify(await element.allTextContents())}`, {
      cause,
    });
  }
}

/**
 * Answers with a source file, under the headers of the node's own answer.
 * @param {import("playwright-core").Route} route
 */
async function serveSource(route) {
  const name = route.request().url().split("/").at(-1) || "index.html";
  if (name === "pages.js") return route.continue();
  const policy = (await route.fetch()).headers();
  delete policy["content-length"];
  const headers = { ...policy, "content-type": `${TYPES[name.split(".")[1]]}; charset=utf-8` };
  await route.fulfill({ status: 200, headers, path: join(SOURCES, name) });
}
