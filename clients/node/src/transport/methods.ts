/** The calls that this client makes. */

import { Failure } from "../model/errors.js";
import * as pb from "../proto.js";

export const MAX_MESSAGE_BYTES = 17 << 20;

export interface Method<Request, Response> {
  readonly path: string;
  /** Throws if the request cannot be sent. */
  encode(request: Request): Buffer;
  decode(bytes: Buffer): Response;
}

interface Definition<Request, Response> {
  name: string;
  requestType: { encode(request: Request): { finish(): Uint8Array } };
  responseType: { decode(bytes: Uint8Array): Response };
}

function method<Request, Response>(
  service: string,
  definition: Definition<Request, Response>,
): Method<Request, Response> {
  return {
    path: `/calamus.v1.${service}/${definition.name}`,
    encode(request) {
      const bytes = definition.requestType.encode(request).finish();
      if (bytes.length <= MAX_MESSAGE_BYTES) return Buffer.from(bytes);
      const message = `the request takes ${bytes.length} bytes, and the limit is 16 MiB; split it`;
      throw new Failure("txn_too_large", message);
    },
    decode: (bytes) => definition.responseType.decode(bytes),
  };
}

export const rpc = {
  signIn: method("Auth", pb.AuthDefinition.methods.signIn),
  status: method("Cluster", pb.ClusterDefinition.methods.status),
  txn: method("Kv", pb.KvDefinition.methods.txn),
  txnStream: method("Kv", pb.KvDefinition.methods.txnStream),
  get: method("Kv", pb.KvDefinition.methods.get),
  scan: method("Kv", pb.KvDefinition.methods.scan),
  describeTrees: method("Kv", pb.KvDefinition.methods.describeTrees),
  openSession: method("Kv", pb.KvDefinition.methods.openSession),
  closeSession: method("Kv", pb.KvDefinition.methods.closeSession),
  resolve: method("Kv", pb.KvDefinition.methods.resolve),
  split: method("Ranges", pb.RangesDefinition.methods.split),
  count: method("Ranges", pb.RangesDefinition.methods.count),
  listValues: method("Values", pb.ValuesDefinition.methods.list),
  snapshot: method("Snapshots", pb.SnapshotsDefinition.methods.read),
  watchBatches: method("Watch", pb.WatchDefinition.methods.watchBatches),
  grant: method("Leases", pb.LeasesDefinition.methods.grant),
  renew: method("Leases", pb.LeasesDefinition.methods.renew),
  describeLease: method("Leases", pb.LeasesDefinition.methods.describe),
  revoke: method("Leases", pb.LeasesDefinition.methods.revoke),
  listLeases: method("LeaseList", pb.LeaseListDefinition.methods.list),
  createIndex: method("Indexes", pb.IndexesDefinition.methods.create),
  dropIndex: method("Indexes", pb.IndexesDefinition.methods.drop),
  listIndexes: method("Indexes", pb.IndexesDefinition.methods.list),
  queryIndex: method("Indexes", pb.IndexesDefinition.methods.query),
  createTextIndex: method("TextIndexes", pb.TextIndexesDefinition.methods.create),
  rebuildTextIndex: method("TextIndexes", pb.TextIndexesDefinition.methods.rebuild),
  dropTextIndex: method("TextIndexes", pb.TextIndexesDefinition.methods.drop),
  listTextIndexes: method("TextIndexes", pb.TextIndexesDefinition.methods.list),
  searchText: method("TextIndexes", pb.TextIndexesDefinition.methods.search),
  mergeCounters: method("Counters", pb.CountersDefinition.methods.merge),
  dropCounters: method("Counters", pb.CountersDefinition.methods.drop),
  getCounter: method("Counters", pb.CountersDefinition.methods.get),
  listCounters: method("Counters", pb.CountersDefinition.methods.list),
  listCounterCollections: method("Counters", pb.CountersDefinition.methods.listCollections),
  appendSamples: method("TimeSeries", pb.TimeSeriesDefinition.methods.append),
  querySeries: method("TimeSeries", pb.TimeSeriesDefinition.methods.query),
  deleteSamples: method("TimeSeries", pb.TimeSeriesDefinition.methods.delete),
  setRetention: method("TimeSeries", pb.TimeSeriesDefinition.methods.setRetention),
  dropSeriesCollection: method("TimeSeries", pb.TimeSeriesDefinition.methods.dropCollection),
  listSeriesCollections: method("TimeSeries", pb.TimeSeriesDefinition.methods.listCollections),
  createDatabase: method("Databases", pb.DatabasesDefinition.methods.create),
  listDatabases: method("Databases", pb.DatabasesDefinition.methods.list),
  dropDatabase: method("Databases", pb.DatabasesDefinition.methods.dropDatabase),
  undropDatabase: method("Databases", pb.DatabasesDefinition.methods.undrop),
  moveDatabase: method("Databases", pb.DatabasesDefinition.methods.move),
  configureDatabase: method("Databases", pb.DatabasesDefinition.methods.configure),
};
