/** The options of a client, and those that all calls share. */

export interface CallOptions {
  /** The time limit of the call, including its retries. The default is the client's. */
  timeoutMs?: number;
  /** Ends the call with the reason `aborted`. A write that was sent then has an unknown outcome. */
  signal?: AbortSignal;
}

/** The cluster's authority, and optionally a user's certificate with its key, all in PEM. */
export interface Certificates {
  ca: string | Uint8Array;
  cert?: string | Uint8Array;
  key?: string | Uint8Array;
}

export interface ClientOptions {
  /** The database of all calls: `default` unless it is set. */
  database?: string;
  /** The default time limit of a call, including its retries: 15,000 unless it is set. */
  timeoutMs?: number;
  /** Ends only the connecting. */
  signal?: AbortSignal;
  /** Turns TLS on. A string is a directory with `ca.crt`, and perhaps `tls.crt` and `tls.key`. */
  certs?: string | Certificates;
  /** The user to sign in as. It needs `password` and `certs`. */
  user?: string;
  password?: string;
  /** Where reads go first: the leader (default), each member in turn, or the given addresses. */
  readFrom?: "leader" | "spread" | "endpoints";
  /** The default `maxAgeMs` of gets, scans, counts, lists and queries. */
  maxAgeMs?: number;
  /** With `false`, concurrent calls share no stream: for a proxy that buffers requests. */
  streams?: boolean;
}
