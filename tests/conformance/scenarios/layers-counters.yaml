- name: a counter passes 64 bits, and is reset
  steps:
    - {call: counter_get, counter: é, ok: {value: "0", cells: []}}
    - {call: counter_add, counter: é, amount: &least "-9223372036854775808", ok: *least}
    - {op: counter_add, counter: é, amount: "-1", ok: &sum "-9223372036854775809"}
    - {call: counter_get, counter: é, ok: {name: é, value: *sum, cells: [{total: *sum, reset_total: "0"}]}}
    - {op: counter_reset, counter: é, ok: *sum}
    - {call: counter_get, counter: é, ok: {value: "0"}}
    - {call: counter_collections, ok: {$includes: $tree}}

- name: lost and late copies count once
  steps:
    - {do: fault, rpc: Txn, first: [delay_request, lose_answer]}
    - {call: counter_add, counter: c, amount: "5", ok: "5"}
    - {do: deliver}
    - {do: fault, rpc: Txn, first: [delay_request, lose_answer]}
    - {call: counter_reset, counter: c, ok: "5"}
    - {call: counter_add, counter: c, amount: "2", ok: "2"}
    - {do: deliver}
    - {call: counter_get, counter: c, ok: {value: "2"}}
    - {do: sent, rpc: Txn, sessions: 1}

- name: an expired session is replaced, unless an answer was lost
  steps:
    - {call: counter_add, counter: c, amount: "1"}
    - {do: end_session}
    - {call: counter_add, counter: c, amount: "1", ok: "2"}
    - {do: fault, rpc: Txn, first: [lose_answer, {outcome: UNKNOWN, reason: no_such_session, code: NOT_FOUND}]}
    - {call: counter_add, counter: c, amount: "1", error: {kind: unknown, reason: no_such_session}}
    - {call: counter_add, counter: c, amount: "1", ok: "4"}

- name: an operation without a session is not repeated
  steps:
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - {op: counter_add, counter: c, amount: "1", error: {kind: unknown}}
    - {call: counter_get, counter: c, ok: {value: "1"}}

- name: only the last attempt of a closure counts and appends
  steps:
    - {call: run, attempt: 1}
    - {call: get, key: a}
    - {call: counter_add, counter: c, amount: "10"}
    - {call: series_append, series: [{labels: {room: attic}, samples: [[1, 1.5]]}]}
    - {by: other, op: put, key: a, value: new}
    - {call: return, value: first, attempt: 2}
    - {call: counter_add, counter: c, amount: "1"}
    - {call: series_append, series: &second [{labels: {room: attic}, samples: [[2, 2.5]]}]}
    - {call: return, value: second, ok: second}
    - {call: counter_get, counter: c, ok: {value: "1"}}
    - {call: series_query, ok: *second}

- name: many counters are merged, listed and dropped in parts
  steps:
    - call: counter_merge
      counters: &many
        $repeat: 1100
        item:
          name: $key
          value: "5"
          cells: [{site: elsewhere, sequence: "4", total: "7", reset_sequence: "1", reset_total: "2"}]
      ok: 1100
    - {do: fault, rpc: Merge, first: [lose_answer]}
    - {call: counter_merge, counters: *many, ok: 0}
    - {call: counter_list, ok: *many}
    - {call: counter_list, prefix: k109, ok: {$length: 10}}
    - {call: counter_add, collection: $tree2, counter: k1099, amount: "1"}
    - {call: counter_merge_from, collection: $tree2, source: $tree, ok: 1100}
    - {call: counter_get, collection: $tree2, counter: k1099, ok: {value: "6", cells: {$length: 2}}}
    - {do: fault, rpc: Drop, first: [lose_request]}
    - {call: counter_drop, error: {kind: unknown}}
    - {call: counter_drop, ok: 1100}
    - {call: counter_list, ok: []}
