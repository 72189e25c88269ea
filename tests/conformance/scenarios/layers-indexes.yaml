- name: equality and ranges on a compound index
  steps:
    - {op: put, key: oslo, value: &oslo '{"land": "no", "size": 700}'}
    - {op: put, key: bergen, value: '{"land": "no", "size": 290.5}'}
    - {do: index, index: i, fields: [{path: land}, {path: size, descending: true}]}
    - {op: put, key: alta, value: '{"land": "no", "size": 0}'}
    - {op: put, key: lund, value: '{"land": "se", "size": 90}'}
    - {call: index_query, index: i, equal: ["no"], ok: [{key: oslo, value: *oslo}, {key: bergen}, {key: alta}]}
    - {call: index_query, index: i, equal: ["no"], lower: {value: 290.5}, ok: [{key: oslo}, {key: bergen}]}
    - {call: index_query, index: i, equal: ["no"], upper: {value: 0}, ok: [{key: alta}]}
    - call: index_query
      index: i
      equal: ["no"]
      lower: {value: 0, exclusive: true}
      upper: {value: 700, exclusive: true}
      ok: [{key: bergen}]
    - {call: index_query, index: i, reverse: true, limit: 2, keys_only: true, ok: [lund=, alta=]}

- name: values keep their types
  steps:
    - {do: index, index: i, fields: [{path: v}]}
    - call: txn
      ops:
        - {op: put, key: missing, value: "{}"}
        - {op: put, key: truth, value: '{"v": true}'}
        - {op: put, key: number, value: '{"v": 1}'}
        - {op: put, key: texts, value: '{"v": ["1", "\"\u6771\ud83d\ude00"]}'}
    - {call: index_query, index: i, equal: [null], ok: [{key: missing}]}
    - {call: index_query, index: i, equal: [true], ok: [{key: truth}]}
    - {call: index_query, index: i, equal: [1], ok: [{key: number}]}
    - {call: index_query, index: i, equal: ["1"], ok: [{key: texts}]}
    - {call: index_query, index: i, equal: ['"東😀'], ok: [{key: texts}]}

- name: pages are joined, also after a lost answer
  steps:
    - {do: fill, count: 1100, documents: true}
    - {do: index, index: i, fields: [{path: n}]}
    - {do: fault, rpc: Query, first: [pass, lose_answer]}
    - {call: index_query, index: i, ok: {$repeat: 1100, item: {key: $key}}}
    - {call: index_query, index: i, limit: 1001, ok: {$length: 1001}}
    - {call: index_page, index: i, upper: {value: 2}, limit: 2, ok: {entries: [{key: k0000}, {key: k0001}]}, save: first}
    - call: index_page
      index: i
      upper: {value: 2}
      limit: 2
      page: $first.next_page
      ok: {entries: [{key: k0002}], next_page: null}

- name: an index is created, listed and dropped
  steps:
    - {call: index_status, index: i, ok: null}
    - {call: index_wait, index: i, error: {kind: read, reason: no_such_index}}
    - {do: fault, rpc: Create, first: [lose_answer]}
    - {call: index_create, index: i, fields: &fields [{path: a.b, descending: true}], unique: true, upgrade_format: true}
    - {call: index_wait, index: i}
    - {call: index_list, ok: {$includes: {tree: $tree, name: i, fields: *fields, unique: true, state: ready}}}
    - {call: index_create, index: i, fields: [{path: c}], error: {kind: not_committed, reason: index_exists}}
    - {do: fault, rpc: Drop, first: [lose_request]}
    - {call: index_drop, index: i, error: {kind: unknown}}
    - {call: index_drop, index: i, ok: true}
    - {call: index_drop, index: i, ok: false}
    - {call: index_query, index: i, error: {kind: read, reason: no_such_index}}

- name: bad definitions, documents and queries change nothing
  steps:
    - {do: index, index: i, fields: [{path: mail}], unique: true}
    - {call: index_create, index: j, fields: [], error: {kind: not_committed, reason: bad_definition}}
    - {op: put, key: a, value: '{"mail": "x"}'}
    - {op: put, key: b, value: '{"mail": "x"}', error: {kind: not_committed, reason: duplicate}}
    - {op: put, key: b, value: plain, error: {kind: not_committed, reason: bad_document}}
    - {call: index_query, index: i, equal: [x, x], error: {kind: read, reason: bad_query}}
    - {call: scan, ok: [{key: a}]}

- name: a failed build ends the wait, and names its key
  steps:
    - {do: fill, count: 1}
    - {call: index_create, index: i, fields: [{path: n}], upgrade_format: true}
    - {call: index_wait, index: i, error: {kind: read, reason: index_not_ready, message: {$mentions: [k0000]}}}
    - {call: index_status, index: i, ok: {state: failed}}
    - {do: index, index: j, fields: [{path: n}], skip_other_values: true}
    - {call: index_status, index: j, ok: {state: ready, skipped: 1}}

- name: an operation sees the put before it, and a lone query is repeated
  steps:
    - {do: index, index: i, fields: [{path: n}]}
    - call: txn
      ops: [{op: put, key: a, value: '{"n": 1}'}, {op: index_page, index: i, equal: [1]}]
      ok: {results: [null, {entries: [{key: a}], next_page: null}]}
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - {op: index_page, index: i, ok: {entries: [{key: a}]}}

- name: a phantom reruns the closure, and a document outside the query does not
  steps:
    - {do: index, index: i, fields: [{path: room}]}
    - {call: run, attempt: 1}
    - {call: index_query, index: i, equal: [1], ok: []}
    - {call: put, key: mine, value: '{"room": 1}'}
    - {by: other, op: put, key: theirs, value: '{"room": 1}'}
    - {call: return, value: first, attempt: 2}
    - {call: index_query, index: i, equal: [2], ok: []}
    - {call: put, key: mine, value: '{"room": 2}'}
    - {by: other, op: put, key: third, value: '{"room": 3}'}
    - {call: return, value: second, ok: second}
    - {call: index_query, index: i, ok: [{key: theirs}, {key: mine}, {key: third}]}

- name: a phantom conflicts on a later page
  steps:
    - {do: fill, count: 1100, documents: true}
    - {do: index, index: i, fields: [{path: n}]}
    - {call: run, attempt: 1}
    - {call: index_query, index: i, ok: {$length: 1100}}
    - {call: put, tree: $tree2, key: a, value: new}
    - {by: other, op: put, key: phantom, value: '{"n": 1050.5}'}
    - {call: return, value: first, attempt: 2}
    - {call: return, value: second, ok: second}

- name: a closure cannot query a tree that it has written
  steps:
    - {do: index, index: i, fields: [{path: n}]}
    - {call: run, attempt: 1}
    # Neither is a write to that tree, although the collection has its name.
    - {call: put, tree: $tree2, key: a, value: new}
    - {call: counter_add, counter: c, amount: "1"}
    - {call: get, key: a, ok: null}
    - {call: index_query, index: i, ok: []}
    - {call: delete_range, prefix: a}
    - {call: index_query, index: i, error: {reason: query_after_write}}
    - {call: rethrow, error: {kind: not_committed, reason: query_after_write}}
    - {do: sent, rpc: Txn, count: 0}

- name: a replica answers, with the client's own writes
  via: replica
  max_age_ms: 5000
  steps:
    - {do: index, index: i, fields: [{path: n}]}
    - {op: put, key: a, value: '{"n": 1}'}
    - {call: index_query, index: i, ok: [{key: a}]}
    - {by: other, call: get, key: a, save: entry}
    - do: sent
      rpc: Query
      calls: {$includes: {node: $replica, calamus-max-age-ms: "5000", calamus-own-txn: $entry.version}}

- name: an index that cannot do its job says so
  steps:
    - {op: put, key: a, value: '{"size": "700"}'}
    - {do: index, index: typo, fields: [{path: sise}]}
    - {call: index_status, index: typo, ok: {warnings: {$includes: {$mentions: [sise]}}}}
    - {do: index, index: i, fields: [{path: size}]}
    - {call: index_page, index: i, lower: {value: 5}, ok: {entries: [], warnings: {$includes: {$mentions: [size]}}}}
    - {call: index_page, index: i, equal: ["700"], ok: {entries: [{key: a}], warnings: []}}
