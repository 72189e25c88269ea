/**
 * Carries concurrent transactions and gets on one `Kv.TxnStream`.
 *
 * No call is sent before the node has accepted the stream. So when the stream ends, whatever its
 * status, a call that was sent has an unknown outcome, and a call that was queued has not run.
 */

import type { ClientDuplexStream, Metadata, StatusObject } from "@grpc/grpc-js";
import { Failure } from "../model/errors.js";
import { now } from "../model/time.js";
import type * as pb from "../proto.js";
import { failureOfDetail, noAnswer } from "./classify.js";
import { rpc } from "./methods.js";
import type { Exchange } from "./stream.js";

/** A larger call travels alone, so that it does not delay the others. */
const MAX_CALL_BYTES = 64 << 10;
/** With the size of a call, this keeps a message below the node's limits. */
const MAX_MESSAGE_CALLS = 128;
/** A stream ends if it is unused for this long, since it keeps the process alive. */
const IDLE_MS = 1000;
/** How long calls wait for the node to accept the stream. A busy node needs the stream most. */
const OPEN_MS = 10_000;

export type StreamRequest = NonNullable<pb.StreamCall["request"]>;

interface Call {
  readonly kind: StreamRequest["$case"];
  readonly result: { resolve(value: unknown): void; reject(error: unknown): void };
}

export class TxnStream {
  /** Whether the node has accepted the stream. */
  hasOpened = false;
  /** Whether the stream takes no further calls. */
  isRetired = false;
  readonly #unanswered = new Map<number, Call>();
  readonly #unsent = new Map<number, Buffer>();
  readonly #idle = setTimeout(() => this.#endIfIdle(), IDLE_MS);
  readonly #openBy = now() + OPEN_MS;
  #lastNumber = 0;
  #isFlushDue = false;

  constructor(
    private readonly node: string,
    readonly metadata: Metadata,
    private readonly call: ClientDuplexStream<Buffer, pb.TxnStreamResponse>,
  ) {
    call.on("metadata", () => {
      this.hasOpened = true;
      this.#flush();
    });
    call.on("drain", () => this.#flush());
    call.on("data", (response: pb.TxnStreamResponse) => this.#receive(response));
    call.on("status", (status: StatusObject) => {
      this.isRetired = true;
      this.#refuseUnsent();
      // Answers that came before the status may still be in the stream's buffer.
      setImmediate(() => this.#failUnanswered(status));
    });
  }

  /** Queues a call whose response is a `T`. Returns undefined if the call is too large. */
  submit<T>(request: StreamRequest): Exchange<T> | undefined {
    const number = ++this.#lastNumber;
    const encoded = rpc.txnStream.encode({ calls: [{ number: BigInt(number), request }] });
    if (encoded.length > MAX_CALL_BYTES) return undefined;

    const result = Promise.withResolvers<T>();
    this.#unanswered.set(number, { kind: request.$case, result });
    this.#unsent.set(number, encoded);
    if (!this.#isFlushDue) {
      this.#isFlushDue = true;
      setImmediate(() => this.#flush());
    }
    const abandon = () => {
      this.#unanswered.delete(number);
      return !this.#unsent.delete(number);
    };
    return { answer: result.promise, abandon };
  }

  #flush(): void {
    this.#isFlushDue = false;
    while (this.hasOpened && this.#unsent.size > 0 && !this.call.writableNeedDrain) {
      const parts: Buffer[] = [];
      for (const [number, encoded] of this.#unsent) {
        this.#unsent.delete(number);
        parts.push(encoded);
        if (parts.length === MAX_MESSAGE_CALLS) break;
      }
      // Joined protobuf messages are one message with all their calls.
      this.call.write(Buffer.concat(parts));
    }
  }

  #receive({ answers }: pb.TxnStreamResponse): void {
    this.#idle.refresh();
    for (const { number, result } of answers) {
      const call = this.#unanswered.get(Number(number));
      if (!call) continue;
      this.#unanswered.delete(Number(number));
      if (result?.$case === call.kind) {
        call.result.resolve(result.value);
      } else if (result?.$case === "error" && result.value.detail) {
        call.result.reject(failureOfDetail(result.value.detail, this.node));
      } else {
        call.result.reject(noAnswer("bad_answer", this.node, "its message has no outcome"));
      }
    }
  }

  #endIfIdle(): void {
    const isNeeded = this.#unanswered.size > 0;
    if (isNeeded && (this.hasOpened || now() < this.#openBy)) {
      this.#idle.refresh();
      return;
    }
    this.isRetired = true;
    this.#refuseUnsent();
    this.call.cancel();
  }

  #refuseUnsent(): void {
    const message = `the stream to ${this.node} ended before the call was sent; try again`;
    const failure = new Failure("unreachable", message, { retryable: true });
    for (const number of this.#unsent.keys()) {
      this.#unanswered.get(number)?.result.reject(failure);
      this.#unanswered.delete(number);
    }
    this.#unsent.clear();
  }

  #failUnanswered(status: StatusObject): void {
    clearTimeout(this.#idle);
    const failure = noAnswer("connection_lost", this.node, status.details || "the stream ended");
    for (const call of this.#unanswered.values()) call.result.reject(failure);
    this.#unanswered.clear();
  }
}
