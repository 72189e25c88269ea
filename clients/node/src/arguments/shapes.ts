/** The fields of all options. */

import { isDate } from "node:util/types";
import type { CreateDatabaseOptions, DatabaseSource } from "../api/databases.js";
import type { LockOptions } from "../api/lock.js";
import type { ListValuesOptions, ReadOptions } from "../api/reads.js";
import type { ScanOptions } from "../api/scan.js";
import type { WatchOptions } from "../api/watch.js";
import type { TxnOptions } from "../api/writes.js";
import type { CreateIndexOptions } from "../layers/build.js";
import type { ListCountersOptions } from "../layers/counters.js";
import type { IndexDefinition, IndexField } from "../layers/indexes.js";
import type { SeriesQuery } from "../layers/selection.js";
import type { DeleteSamplesOptions, Retention, SetRetentionOptions } from "../layers/series.js";
import type { TextDefinition } from "../layers/text.js";
import type { DatabaseInfo, DatabaseSettings, EtcdRoutes } from "../model/database.js";
import type { AddOptions, PageOptions, PutOptions } from "../model/op.js";
import type { CallOptions, Certificates, ClientOptions } from "../model/options.js";
import type { IndexQuery, SearchOptions } from "../model/queries.js";
import {
  bigint,
  type Check,
  callback,
  converted,
  expect,
  type Fields,
  flag,
  listOf,
  number,
  shape,
  text,
} from "./checks.js";

const signal = expect("an AbortSignal", (value) => "aborted" in Object(value));
/** False is the result of `isLeased && lease`. */
const heldLease = expect(
  "a lease",
  (value) => value === false || typeof Object(value).id === "bigint",
);
const position = expect("a position", (value) => typeof Object(value).txnId === "bigint");
const watchStart = expect(
  '"now", "oldest" or a position',
  (value) => value === "now" || value === "oldest" || typeof Object(value).txnId === "bigint",
);

function textOr(check: Check): Check {
  return (value, place) => {
    if (typeof value !== "string") check(value, place);
  };
}

const CALL: Fields<CallOptions> = { timeoutMs: number, signal };
const READ: Fields<ReadOptions> = { ...CALL, maxAgeMs: number, local: flag, atLeast: position };
const TXN: Fields<TxnOptions> = {
  ...CALL,
  when: converted,
  otherwise: converted,
  idempotent: flag,
};
const PUT: Fields<PutOptions> = { ttlMs: number, lease: heldLease, treeMustExist: flag };
const PAGE: Fields<PageOptions> = { limit: number, reverse: flag };
const SEARCH: Fields<SearchOptions> = {
  limit: number,
  offset: number,
  keysOnly: flag,
  plain: flag,
};
const SETTINGS: Fields<DatabaseSettings> = {
  maxBytes: number,
  maxWritesPerSecond: number,
  etcd: shape<EtcdRoutes>({
    ports: listOf(number),
    serverNames: listOf(text),
    certificates: listOf(text),
  }),
};

export const client = shape<ClientOptions>({
  ...CALL,
  database: text,
  certs: textOr(shape<Certificates>({ ca: converted, cert: converted, key: converted })),
  user: text,
  password: text,
  readFrom: text,
  maxAgeMs: number,
  streams: flag,
});

export const call = shape(CALL);
/** A read that is always exact takes these too, because it fulfils them. */
export const read = shape(READ);
export const txn = shape(TXN);
export const page = shape(PAGE);
export const put = shape(PUT);
export const putCall = shape({ ...PUT, ...TXN });
export const add = shape<AddOptions>({ ttlMs: number });
export const callWithTtl = shape({ ...CALL, ttlMs: number });
export const scan = shape<ScanOptions>({ ...READ, ...PAGE, keysOnly: flag });
export const listValues = shape<ListValuesOptions>({
  ...READ,
  values: converted,
  keysOnly: flag,
});
export const watch = shape<WatchOptions>({
  ...CALL,
  from: watchStart,
  keysOnly: flag,
  previous: flag,
  heartbeatMs: number,
});
export const lock = shape<LockOptions>({
  ...CALL,
  ttlMs: number,
  description: text,
  onWait: callback,
});

export const createIndex = shape<CreateIndexOptions>({ ...CALL, upgradeFormat: flag });
export const indexDefinition = shape<IndexDefinition>({
  fields: listOf(textOr(shape<IndexField>({ path: text, descending: flag }))),
  unique: flag,
  skipOtherValues: flag,
});
export const indexQuery = shape<IndexQuery>({
  ...PAGE,
  equal: converted,
  gt: converted,
  gte: converted,
  lt: converted,
  lte: converted,
  keysOnly: flag,
  page: converted,
});
export const textDefinition = shape<TextDefinition>({
  fields: listOf(text),
  language: text,
  skipOtherValues: flag,
});
export const search = shape(SEARCH);
export const searchCall = shape({ ...SEARCH, ...READ });
export const listCounters = shape<ListCountersOptions>({ ...READ, after: text, limit: number });

export const seriesQuery = shape<SeriesQuery>({
  labels: converted,
  startMs: converted,
  endMs: converted,
  resolution: text,
  limit: number,
  page: converted,
});
export const deleteSamples = shape<DeleteSamplesOptions>({ ...CALL, allowUnknownLabels: flag });
const retentionFields = shape<Retention>({ samplesMs: number, rollupsMs: number });
const givenRetention = expect("a retention such as { samplesMs }", (value) => value !== undefined);
export const retention: Check = (value, place) => {
  givenRetention(value, place);
  retentionFields(value, place);
};
export const setRetention = shape<SetRetentionOptions>({ ...CALL, atOnce: flag });

export const createDatabase = shape<CreateDatabaseOptions>({
  ...CALL,
  ...SETTINGS,
  copies: number,
  nodes: listOf(text),
  admin: text,
  source: shape<DatabaseSource>({
    target: text,
    database: text,
    toTxn: bigint,
    toTime: expect("a Date", isDate),
    backup: text,
  }),
});
export const dropDatabase = shape({ ...CALL, keepMs: number });
export const undropDatabase = shape({ ...CALL, newName: text });

const settings = shape({ ...CALL, ...SETTINGS });
const changedInfo = shape<DatabaseInfo & CallOptions>({
  ...CALL,
  ...SETTINGS,
  name: text,
  id: text,
  clusterId: text,
  state: text,
  isMoving: flag,
  isPinned: flag,
  wantedCopies: number,
  copies: converted,
  leader: text,
  bytes: number,
  createdAt: converted,
  deleteAt: converted,
  failure: text,
  accessControl: flag,
});

/** A `DatabaseInfo` is a `DatabaseSettings`, so `{ ...info, maxBytes }` is valid. */
export const configureDatabase: Check = (value, place) => {
  const check = "clusterId" in Object(value) ? changedInfo : settings;
  check(value, place);
};
