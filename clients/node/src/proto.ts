/** The generated messages and services, under one name. */

export * from "./generated/calamus/v1/auth.js";
export * from "./generated/calamus/v1/cluster.js";
export * from "./generated/calamus/v1/counters.js";
export * from "./generated/calamus/v1/databases.js";
export * from "./generated/calamus/v1/indexes.js";
export * from "./generated/calamus/v1/kv.js";
export * from "./generated/calamus/v1/lease.js";
export * from "./generated/calamus/v1/series.js";
export * from "./generated/calamus/v1/text.js";
export * from "./generated/calamus/v1/transactions.js";
export * from "./generated/calamus/v1/values.js";
export * from "./generated/calamus/v1/watch.js";
