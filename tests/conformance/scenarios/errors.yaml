# The table of errors in proto/README.md, row by row, outside a session. An add shows how often a write ran.

- name: failed guards are a commit
  steps:
    - {do: fill, count: 1}
    - {call: txn, when: [{guard: exists, key: a}], ops: [{op: delete, key: a}], ok: {guards_held: false, results: []}}
    - {do: sent, rpc: Txn, count: 1}

- name: a retryable refusal is sent again, whatever its code and reason
  steps:
    - do: fault
      rpc: Txn
      first: [{reason: no_leader, retryable: true}, {reason: new_reason, retryable: true, code: INVALID_ARGUMENT}]
    - {op: add, key: sum, amount: "1", ok: "1"}
    - {do: sent, rpc: Txn, count: 3}

- name: a write that another cluster refuses goes to another address
  steps:
    - {do: fault, rpc: Txn, first: [{reason: other_cluster, code: FAILED_PRECONDITION}]}
    - {op: add, key: sum, amount: "1", ok: "1"}
    - {do: sent, rpc: Txn, count: 2, nodes: 2}

- name: any other refusal is final, whatever its code
  steps:
    - {do: fault, rpc: Txn, first: [{reason: new_reason, code: UNAVAILABLE}]}
    - op: add
      key: sum
      amount: "1"
      error: {kind: not_committed, reason: new_reason, message: {$mentions: [the relay refused it]}}
    - {do: sent, rpc: Txn, count: 1}

# In the next two, the read makes the client notice that its connections have ended.
- name: a write without a connection goes to another node
  steps:
    - {op: add, key: sum, amount: "1"}
    - {do: unplug, nodes: leader}
    - {call: get, key: sum}
    - {op: add, key: sum, amount: "1", ok: "2"}

- name: a write without any connection is not committed
  timeout_ms: 2000
  steps:
    - {do: unplug, nodes: members}
    - {call: get, key: sum, error: {kind: read}}
    - {op: add, key: sum, amount: "1", error: {kind: not_committed}}

- name: UNIMPLEMENTED is final and not committed
  streams: false
  steps:
    - {do: fault, rpc: Txn, first: [{code: UNIMPLEMENTED}]}
    - {op: add, key: sum, amount: "1", error: {kind: not_committed, reason: unimplemented}}
    - {do: sent, rpc: Txn, count: 1}

- name: UNKNOWN is not sent again, even if it is retryable
  steps:
    - {do: fault, rpc: Txn, first: [{outcome: UNKNOWN, reason: timeout, retryable: true}]}
    - {op: add, key: sum, amount: "1", error: {kind: unknown, reason: timeout}}
    - {do: sent, rpc: Txn, count: 1}

- name: an outcome of a later version is unknown
  steps:
    - {do: fault, rpc: Txn, first: [{outcome: 77, reason: new_reason, retryable: true}, {response_outcome: 77}]}
    - {op: add, key: sum, amount: "1", error: {kind: unknown}}
    - {op: add, key: sum, amount: "1", error: {kind: unknown}}
    - {do: sent, rpc: Txn, count: 2}

- name: a status without a readable detail is unknown
  steps:
    - {do: fault, rpc: Txn, first: [lose_request, garble_detail, {code: RESOURCE_EXHAUSTED}]}
    - {op: add, key: sum, amount: "1", error: {kind: unknown}}
    - {op: add, key: sum, amount: "1", error: {kind: unknown}}
    - {op: add, key: sum, amount: "1", error: {kind: unknown}}
    - {do: sent, rpc: Txn, count: 3}

- name: a lost answer is unknown, and not even a put is repeated
  steps:
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - {op: put, key: a, value: new, error: {kind: unknown}}
    - {do: sent, rpc: Txn, count: 1}
    - {call: get, key: a, ok: a=new}

- name: the client's own timeout is unknown
  timeout_ms: 2000
  steps:
    - {do: fault, rpc: Txn, first: [withhold_answer]}
    - {op: add, key: sum, amount: "1", error: {kind: unknown}}
    - {do: sent, rpc: Txn, calls: [{timeout_ms: {$above: 0, $at_most: 1999}}]}

- name: a connection that ends during a write is unknown
  steps:
    - {do: fault, rpc: Txn, first: [withhold_answer]}
    - {do: start, op: put, key: a, value: new}
    - {do: eventually, by: other, call: get, key: a, ok: a=new}
    - {do: unplug, nodes: members}
    - {do: finish, error: {kind: unknown}}

- name: reads are repeated after a lost answer
  steps:
    - {op: put, key: a, value: old}
    - {do: fault, rpc: Get, first: [lose_answer]}
    - {call: get, key: a, ok: a=old}
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - {op: get, key: a, ok: a=old}
    - {do: fault, rpc: Count, first: [lose_answer]}
    - {call: count, ok: 1}
    - {do: fault, rpc: Scan, first: [lose_request]}
    - {call: scan, ok: [a=old]}

- name: a scan is not repeated after its first chunk
  steps:
    - {op: put, key: a, value: {$bytes: 1100000}}
    - {op: put, key: b, value: {$bytes: 1100000}}
    - {op: put, key: c, value: small}
    - {do: fault, rpc: Scan, always: {cut_after: 2}}
    - {call: scan, error: {kind: read}}
    # A client may ask a second node while the first is slow.
    - {do: sent, rpc: Scan, count: {$at_most: 2}}

- name: a write names its cluster
  steps:
    - {op: put, key: a, value: new}
    - {do: sent, rpc: Txn, calls: [{calamus-cluster: {$not: ""}}]}
