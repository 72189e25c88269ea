- name: a write runs once through every kind of unknown outcome
  steps:
    - {call: session_open, ttl_ms: 60000}
    - do: fault
      rpc: Txn
      first: [lose_request, lose_answer, garble_detail, {outcome: UNKNOWN, reason: timeout}, {outcome: 77}]
    - {op: add, key: sum, amount: "1", session: true, ok: "1"}
    - {op: add, key: sum, amount: "1", session: true, ok: "2"}

- name: a write is sent again after a silence
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {do: fault, rpc: Txn, first: [withhold_answer]}
    - {op: add, key: sum, amount: "1", session: true, ok: "1"}

- name: copies share a sequence, and a refusal answers one
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - {op: put, key: a, value: text, session: true}
    - {op: add, key: a, amount: "1", session: true, error: {kind: not_committed, reason: not_an_integer}}
    - {op: delete, key: a, session: true}
    - do: sent
      rpc: Txn
      calls: [{sequence: 1}, {sequence: 1}, {sequence: 2, lowest_unanswered: 2}, {sequence: 3, lowest_unanswered: 3}]
    - {do: sent, rpc: Resolve, count: 0}

- name: a late copy cannot commit after failed guards were reported
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {op: create_tree}
    - {do: fault, rpc: Txn, first: [delay_request]}
    - call: txn
      session: true
      when: [{guard: exists, key: door}]
      ops: [{op: put, key: a, value: late}]
      ok: {guards_held: false}
    - {by: other, op: put, key: door, value: open}
    - {do: deliver}
    - {call: get, key: a, ok: null}

- name: a late copy cannot commit after a refusal was reported
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {op: put, key: a, value: text}
    - {do: fault, rpc: Txn, first: [delay_request]}
    - {op: add, key: a, amount: "1", session: true, error: {kind: not_committed, reason: not_an_integer}}
    - {by: other, op: delete, key: a}
    - {do: deliver}
    - {call: get, key: a, ok: null}

- name: a refusal does not hide that an earlier copy committed
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {do: fault, rpc: Txn, first: [lose_answer, {reason: new_reason}]}
    - {do: fault, rpc: Resolve, first: [lose_answer]}
    - {op: add, key: sum, amount: "1", session: true, ok: "1"}

- name: giving up after retryable errors is unknown
  timeout_ms: 2000
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {do: fault, rpc: Txn, always: {reason: no_leader, retryable: true}}
    - {do: fault, rpc: Resolve, always: {reason: no_leader, retryable: true}}
    - {op: add, key: sum, amount: "1", session: true, error: {kind: unknown}}
    # It has backed off.
    - {do: sent, rpc: Txn, count: {$above: 1, $at_most: 100}}

- name: a session that is gone is not retried
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {op: add, key: sum, amount: "1", session: true}
    - {do: end_session}
    - {op: add, key: sum, amount: "1", session: true, error: {kind: unknown, reason: no_such_session}}
    - {do: sent, rpc: Txn, count: 2}

- name: an answered sequence is not retried
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {do: fault, rpc: Txn, first: [{outcome: UNKNOWN, reason: sequence_answered}]}
    - {op: add, key: sum, amount: "1", session: true, error: {kind: unknown, reason: sequence_answered}}
    - {do: sent, rpc: Txn, count: 1}

- name: a retry reports that large results were dropped
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - call: txn
      session: true
      ops: [{op: put, key: a, value: {$bytes: 100000}}, {op: get, key: a}]
      ok: {guards_held: true, results: null}

- name: opening and closing are repeated
  steps:
    - {do: fault, rpc: OpenSession, first: [lose_answer]}
    - {do: fault, rpc: CloseSession, first: [lose_request]}
    - {call: session_open, ttl_ms: 60000}
    - {call: session_close}
    - {do: sent, rpc: CloseSession, count: 2}
