// gRPC-Web calls to the node that served the page. Their paths are relative, so they go to the page's database.

import { concat, utf8 } from "./bytes.js";
import { Schema } from "./protobuf.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {{headers?: Record<string, string>, seconds?: number, signal?: AbortSignal}} Options */

const TRAILER_FLAG = 0x80;

/** Longer than a node waits for a transaction, so that its own verdict comes first. */
const DEFAULT_SECONDS = 30;

/** The reason of a call that the node did not answer. */
export const NO_ANSWER = "no_answer";

export class CallError extends Error {
  /**
   * @param {string} message
   * @param {string} reason as in `ErrorDetail`
   * @param {boolean} outcomeIsUnknown only the node can say that a call changed nothing
   */
  constructor(message, reason = "", outcomeIsUnknown = true) {
    super(message);
    this.reason = reason;
    this.outcomeIsUnknown = outcomeIsUnknown;
  }
}

/** @param {unknown} error */
export const reasonOf = (error) => (error instanceof CallError ? error.reason : "");

export class Connection {
  /** From `Auth.SignIn`. It is stored nowhere else. */
  token = "";
  /** Once this is set, no other database takes the calls, even under the same name. */
  clusterId = "";
  /** Called when the node no longer accepts the token. */
  onBadToken = () => {};
  /** @type {Schema | undefined} */
  #schema;

  /**
   * Makes a call with one response, such as "Kv/Get".
   * @type {(method: string, request: Message, options?: Options) => Promise<Message>}
   */
  async call(method, request, options) {
    let last;
    for await (last of this.stream(method, request, options));
    if (!last) throw new CallError("the node's answer is empty");
    return last;
  }

  /**
   * Yields the responses as they arrive. Leaving the loop cancels the call.
   * @param {string} method
   * @param {Message} request
   * @param {Options} options
   */
  async *stream(method, request, { headers, seconds = DEFAULT_SECONDS, signal: stop } = {}) {
    const timeout = AbortSignal.timeout(seconds * 1000);
    const signal = stop ? AbortSignal.any([timeout, stop]) : timeout;
    const schema = (this.#schema ??= await loadSchema(signal));
    const [path, token] = [`/calamus.v1.${method}`, this.token];
    const { input, output } = schema.method(path);
    const response = await send(`.${path}`, {
      method: "POST",
      headers: {
        "content-type": "application/grpc-web+proto",
        ...(token && { authorization: `Bearer ${token}` }),
        ...(this.clusterId && { "calamus-cluster": this.clusterId }),
        ...headers,
      },
      body: frame(schema.encode(input, request)),
      signal,
    });
    let trailers = response.headers;
    for await (const { flags, payload } of frames(response)) {
      if (flags & TRAILER_FLAG) trailers = parseTrailers(payload);
      else yield schema.decode(output, payload);
    }
    if (trailers.get("grpc-status") === "0") return;
    const error = errorIn(trailers, schema);
    if (error.reason === "bad_token" && token === this.token) this.onBadToken();
    throw error;
  }
}

/** @param {AbortSignal} signal */
async function loadSchema(signal) {
  const response = await send("console/schema.pb", { signal });
  return new Schema(new Uint8Array(await response.arrayBuffer().catch(noAnswer)));
}

/** @type {(cause: Error) => never} */
function noAnswer(cause) {
  throw new CallError(
    cause.name === "TimeoutError" ? "the node did not answer in time" : "the connection to the node failed",
    NO_ANSWER,
  );
}

/** @type {(path: string, init: RequestInit) => Promise<Response>} */
async function send(path, init) {
  const response = await fetch(path, init).catch(noAnswer);
  if (response.ok) return response;
  const text = await response.text().catch(noAnswer);
  throw new CallError(
    `${text.trim().slice(0, 300)} (HTTP ${response.status})`,
    response.status >= 500 ? NO_ANSWER : "",
  );
}

/** @param {Uint8Array} message */
function frame(message) {
  const head = new Uint8Array(5);
  new DataView(head.buffer).setUint32(1, message.length);
  return concat([head, message]);
}

/**
 * Holds one frame at a time.
 * @param {Response} response
 */
async function* frames(response) {
  const reader = response.body?.getReader();
  if (!reader) return;
  let chunk = new Uint8Array();
  /** Returns undefined if the body ends first. */
  const take = async (/** @type {number} */ length) => {
    const bytes = new Uint8Array(length);
    for (let filled = 0; filled < length;) {
      if (chunk.length === 0) {
        const { value } = await reader.read().catch(noAnswer);
        if (!value) return undefined;
        chunk = value;
      }
      const part = chunk.subarray(0, length - filled);
      bytes.set(part, filled);
      filled += part.length;
      chunk = chunk.subarray(part.length);
    }
    return bytes;
  };
  try {
    for (let head; (head = await take(5));) {
      const payload = await take(new DataView(head.buffer).getUint32(1));
      if (payload) yield { flags: head[0], payload };
    }
  } finally {
    // Cancelling a broken body fails with the error that is already on its way to the caller.
    reader.cancel().catch(() => {});
  }
}

/** @param {Uint8Array} payload */
function parseTrailers(payload) {
  const trailers = new Headers();
  for (const [, name, value] of utf8.decode(payload).matchAll(/^([\w-]+):(.*)$/gm)) trailers.append(name, value);
  return trailers;
}

/** @type {(trailers: Headers, schema: Schema) => CallError} */
function errorIn(trailers, schema) {
  const [status, detail] = [trailers.get("grpc-status"), trailers.get("calamus-error-bin")];
  if (status === null) return new CallError("the node's answer broke off", NO_ANSWER);
  const message = decodeURIComponent(trailers.get("grpc-message") ?? `gRPC status ${status}`);
  if (detail === null) return new CallError(message);
  const found = schema.decode(
    ".calamus.v1.ErrorDetail",
    Uint8Array.from(atob(detail), (byte) => byte.charCodeAt(0)),
  );
  return new CallError(found.message || message, found.reason, found.outcome !== "NOT_COMMITTED");
}
