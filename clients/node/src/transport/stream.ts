import { type ClientDuplexStream, status as Code, type StatusObject } from "@grpc/grpc-js";
import type { Failure } from "../model/errors.js";
import type { Method } from "./methods.js";

/** An answer that a node owes. */
export interface Exchange<T> {
  readonly answer: Promise<T>;
  /** Gives up the answer. Returns whether the request may have been sent. */
  abandon(): boolean;
}

/** A streaming call that is read one message at a time. A slow reader holds the node back. */
export class Stream<Request, Response> {
  #reader?: PromiseWithResolvers<Response | undefined>;
  #failure?: Failure;
  #hasEnded = false;

  constructor(
    private readonly call: ClientDuplexStream<Buffer, Response>,
    private readonly method: Method<Request, Response>,
    toFailure: (status: StatusObject) => Failure,
  ) {
    call.on("readable", () => this.#deliver());
    call.on("status", (status: StatusObject) => {
      if (status.code !== Code.OK) this.#failure = toFailure(status);
      this.#hasEnded = true;
      this.#deliver();
    });
  }

  send(request: Request): void {
    this.call.write(this.method.encode(request));
  }

  /** Tells the node that no request follows. */
  end(): void {
    this.call.end();
  }

  cancel(): void {
    this.call.cancel();
  }

  /** The next message, or undefined at the end. Abandoning it cancels the stream. */
  next(): Exchange<Response | undefined> {
    const reader = Promise.withResolvers<Response | undefined>();
    this.#reader = reader;
    this.#deliver();
    const abandon = () => {
      this.cancel();
      return true;
    };
    return { answer: reader.promise, abandon };
  }

  #deliver(): void {
    const reader = this.#reader;
    if (!reader) return;
    const message: Response | null = this.call.read();
    if (message === null && !this.#hasEnded) return;
    this.#reader = undefined;
    if (message === null && this.#failure) reader.reject(this.#failure);
    else reader.resolve(message ?? undefined);
  }
}
