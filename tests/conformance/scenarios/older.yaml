# An older node refuses what it does not understand. The client must not fall back to something weaker.

- name: a snapshot is refused, and the run commits nothing
  older: true
  steps:
    - {call: run, attempt: 1}
    - {call: put, key: a, value: new}
    - {call: get, key: b, error: {reason: unimplemented}}
    - {call: rethrow, error: {kind: not_committed, reason: unimplemented}}
    - {do: sent, rpc: Txn, count: 0}

- name: an extension refuses the whole commit
  older: true
  steps:
    - {do: fill, count: 1}
    - {call: run, attempt: 1}
    - {call: put, key: a, value: new}
    - {call: delete, key: k0000}
    - {call: return, value: done, error: {kind: not_committed, reason: bad_operation}}
    - {call: scan, ok: [k0000=old]}

- name: an older leader refuses the checks of a newer follower
  steps:
    - {do: fault, rpc: Txn, first: [{reason: bad_operation, code: INVALID_ARGUMENT}]}
    - {call: run, attempt: 1}
    - {call: get, key: a}
    - {call: put, key: a, value: new}
    - {call: return, value: done, error: {kind: not_committed, reason: bad_operation}}
    - {do: sent, rpc: Txn, count: 1}

- name: a key is not written without its lifetime
  older: true
  steps:
    - {op: create_tree}
    - {op: put, key: a, value: new, ttl_ms: 60000, error: {kind: not_committed, reason: bad_operation}}
    - {op: add, key: a, amount: "1", ttl_ms: 60000, error: {kind: not_committed, reason: bad_operation}}
    - {call: lifetime, key: a, error: {kind: read, reason: bad_operation}}
    - {call: get, key: a, ok: null}

- name: the calls of layers are refused at once
  older: true
  steps:
    - {call: index_create, index: i, fields: [{path: n}], error: {kind: not_committed, reason: unimplemented}}
    - {call: text_search, index: t, query: wren, error: {kind: read, reason: unimplemented}}
    - {call: counter_add, counter: c, amount: "1", error: {kind: not_committed, reason: bad_operation}}
    - {call: series_query, error: {kind: read, reason: unimplemented}}
    - {do: sent, rpc: Create, count: 1}
    - {do: sent, rpc: Query, count: 1}
