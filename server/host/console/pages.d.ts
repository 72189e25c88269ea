// The node writes `pages.js`, which lists the page of each feature. These are its types.

import type { Tone } from "./dom.js";
import type { Message } from "./protobuf.js";
import type { Rights } from "./rights.js";
import type { Connection } from "./rpc.js";

/** What the first module of a feature's folder `console` exports as its default, alone or in a list. */
export interface Page {
  /** Its address is `#NAME`. */
  name: string;
  /** The text of its tab. */
  title: string;
  /** The pages of a group share one tab with this text. Their own tabs are in a second row. */
  group?: string;
  /** Tabs are sorted by it. The default is 100, after all built-in pages. */
  order?: number;
  isAllowed(rights: Rights): boolean;
  /** Called once. The page draws into `root`. */
  create(root: HTMLElement, connection: Connection, rights: Rights): View;
}

export interface View {
  /** Called whenever the user comes to the page, with what follows the `?` in its address. */
  open?(query: URLSearchParams): void;
  /** Called once a second, while the status is on its way. It may return the cluster's health for the header. */
  refresh?(status: Promise<Message>, options: { seconds: number }): Promise<[Tone, string] | undefined>;
}

export const pages: Page[];
