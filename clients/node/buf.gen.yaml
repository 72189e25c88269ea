# Generates src/generated from the protocol. `npm run build` runs it.
version: v2
clean: true
inputs:
  - directory: ../../proto
    types:
      - calamus.v1.Auth.SignIn
      - calamus.v1.Cluster.Status
      - calamus.v1.Counters
      - calamus.v1.Databases
      - calamus.v1.Extension
      - calamus.v1.Indexes
      - calamus.v1.Kv
      - calamus.v1.LeaseList
      - calamus.v1.Leases
      - calamus.v1.Lifetime
      - calamus.v1.Ranges
      - calamus.v1.Snapshots
      - calamus.v1.TextIndexes
      - calamus.v1.TimeSeries
      - calamus.v1.Values
      - calamus.v1.Watch
      - calamus.v1.WatchBatch
plugins:
  - local: protoc-gen-ts_proto
    out: src/generated
    opt:
      - env=node
      - forceLong=bigint
      - importSuffix=.js
      - oneof=unions-value
      - outputJsonMethods=false
      - outputPartialMethods=false
      - outputServices=generic-definitions
      - exportCommonSymbols=false
