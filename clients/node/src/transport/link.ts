import * as grpc from "@grpc/grpc-js";
import { Failure, ignore } from "../model/errors.js";
import type { ClientOptions } from "../model/options.js";
import { now } from "../model/time.js";
import { openChannel } from "./channel.js";
import { failureOfStatus } from "./classify.js";
import { type Method, rpc } from "./methods.js";
import { type Exchange, Stream } from "./stream.js";
import { type StreamRequest, TxnStream } from "./txn-stream.js";

/** A channel that cannot connect is replaced after this time, with fresh DNS and certificates. */
const RECONNECT_MS = 200;
/** How long calls travel alone after a stream has failed to open. */
const STREAM_PAUSE_MS = 5000;

interface UnaryOptions {
  timeoutMs?: number;
  onHeaders?: (headers: grpc.Metadata) => void;
}

const alreadyEncoded = (bytes: Buffer) => bytes;

/** The connection to one node. It makes single attempts, which fail with a `Failure`. */
export class Link {
  /** When the node last answered. */
  heardAt = -Infinity;
  #channel?: grpc.Client;
  #openedAt = 0;
  #isClosed = false;
  readonly #calls = new Set<{ cancel(): void }>();
  #shared?: TxnStream;
  #shareFrom = 0;
  /** The running calls that could have used the shared stream. */
  #loneCalls = 0;

  constructor(
    readonly address: string,
    private readonly options: ClientOptions,
  ) {}

  get isConnected(): boolean {
    return this.#state() === grpc.connectivityState.READY;
  }

  unary<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    metadata: grpc.Metadata,
    { timeoutMs = Infinity, onHeaders = ignore }: UnaryOptions = {},
  ): Exchange<Response> {
    const result = Promise.withResolvers<Response>();
    const call = this.#connect().makeUnaryRequest(
      this.#pathOf(method),
      alreadyEncoded,
      method.decode,
      method.encode(request),
      metadata,
      { deadline: Date.now() + timeoutMs },
      (error, response) => {
        this.#calls.delete(call);
        if (error) result.reject(this.#failureOf(error));
        else result.resolve(response as Response);
      },
    );
    this.#calls.add(call);
    call.on("metadata", onHeaders);
    const abandon = () => {
      call.cancel();
      return true;
    };
    return { answer: result.promise, abandon };
  }

  /** As `unary`, but on the shared stream if calls are concurrent. */
  shared<Request, Response>(
    method: Method<Request, Response>,
    request: StreamRequest & { value: Request },
    metadata: grpc.Metadata,
  ): Exchange<Response> {
    const streamed = this.#sharedStream(metadata)?.submit<Response>(request);
    if (streamed) return streamed;

    const exchange = this.unary(method, request.value, metadata);
    const finish = () => this.#loneCalls--;
    this.#loneCalls++;
    exchange.answer.then(finish, finish);
    return exchange;
  }

  /** Opens a stream with its first request. */
  stream<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    metadata: grpc.Metadata,
  ): Stream<Request, Response> {
    const encoded = method.encode(request);
    const call = this.#duplex(method, metadata);
    call.write(encoded);
    return new Stream(call, method, (status) => this.#failureOf(status));
  }

  /** Makes later calls use a new connection. Running calls continue. */
  disconnect(): void {
    this.#channel?.close();
    this.#channel = undefined;
    this.#shared = undefined;
  }

  close(): void {
    this.#isClosed = true;
    for (const call of this.#calls) call.cancel();
    this.disconnect();
  }

  #sharedStream(metadata: grpc.Metadata): TxnStream | undefined {
    const current = this.#shared;
    // A new token or era needs a new stream. The old one ends once it is idle.
    if (current?.metadata === metadata && !current.isRetired) return current;
    if (current?.isRetired && !current.hasOpened) this.#shareFrom = now() + STREAM_PAUSE_MS;
    this.#shared = undefined;
    if (this.#loneCalls > 0 && this.options.streams !== false && now() >= this.#shareFrom) {
      this.#shared = new TxnStream(this.address, metadata, this.#duplex(rpc.txnStream, metadata));
    }
    return this.#shared;
  }

  #duplex<Request, Response>(method: Method<Request, Response>, metadata: grpc.Metadata) {
    const channel = this.#connect();
    const call = channel.makeBidiStreamRequest(
      this.#pathOf(method),
      alreadyEncoded,
      method.decode,
      metadata,
    );
    this.#calls.add(call);
    call.on("status", () => this.#calls.delete(call));
    // The status reports the same error.
    call.on("error", ignore);
    return call;
  }

  /** An older node knows no such path. It would ignore a header, and use the wrong database. */
  #pathOf({ path }: { path: string }): string {
    const { database } = this.options;
    return database ? `/databases/${database}${path}` : path;
  }

  #failureOf(status: grpc.StatusObject): Failure {
    if (this.#isClosed) return Failure.closed().unanswered();
    return failureOfStatus(status, this.address, this.options.database);
  }

  #state(): grpc.connectivityState | undefined {
    return this.#channel?.getChannel().getConnectivityState(false);
  }

  #connect(): grpc.Client {
    if (this.#isClosed) throw Failure.closed();
    const hasFailed = this.#state() === grpc.connectivityState.TRANSIENT_FAILURE;
    if (hasFailed && now() > this.#openedAt + RECONNECT_MS) this.disconnect();
    if (!this.#channel) {
      this.#channel = openChannel(this.address, this.options.certs);
      this.#openedAt = now();
    }
    return this.#channel;
  }
}
