- name: a read with an age goes to the replica, and includes the client's own writes
  via: replica
  max_age_ms: 5000
  steps:
    - {op: put, key: a, value: new}
    - {call: get, key: a, ok: a=new, save: entry}
    - do: sent
      rpc: Get
      calls: &aged {$includes: {node: $replica, calamus-max-age-ms: "5000", calamus-own-txn: $entry.version}}
    - {call: run, attempt: 1}
    - {call: put, key: a, value: newer}
    - {call: return, value: done, ok: done}
    - {by: other, call: get, key: a, save: entry}
    - {call: scan, ok: [a=newer]}
    - {do: sent, rpc: Scan, calls: *aged}

- name: a member answers if the replica is behind or down
  via: replica
  max_age_ms: 5000
  steps:
    - {op: put, key: a, value: new}
    - {do: fault, rpc: Get, first: [{reason: behind, retryable: true}]}
    - {call: get, key: a, ok: a=new}
    - {do: sent, rpc: Get, nodes: {$above: 1}}
    - {do: unplug, nodes: replica}
    - {call: get, key: a, ok: a=new}

- name: a run is serializable, whatever the age
  via: replica
  max_age_ms: 5000
  steps:
    - {call: run, attempt: 1}
    - {call: get, key: a, ok: null}
    - {call: put, key: b, value: first}
    - {by: other, op: put, key: a, value: new}
    - {call: return, value: first, attempt: 2}
    - {call: get, key: a, ok: a=new}
    - {call: put, key: b, value: second}
    - {call: return, value: second, ok: second}

- name: a lock never reads its queue with an age
  via: replica
  max_age_ms: 5000
  steps:
    - {call: lock, name: job, ttl_ms: 60000}
    - {do: sent, rpc: Scan, calls: {$not: {$includes: {calamus-max-age-ms: "5000"}}}}
    - {call: unlock}
