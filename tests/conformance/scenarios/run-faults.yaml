# `run` commits exactly once, or says that it did not, or says that it cannot know.

- name: a lost request and a lost answer commit once
  steps:
    - {do: fault, rpc: Txn, first: [lose_request, lose_answer]}
    - {call: run, attempt: 1}
    - {call: get_int, key: sum, ok: "0"}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: done, ok: done}
    - {op: add, key: sum, amount: "0", ok: "1"}

- name: a late copy cannot commit once the closure runs again
  steps:
    - {do: fault, rpc: Txn, first: [delay_request]}
    - {call: run, attempt: 1}
    - {call: get, key: a, ok: null}
    - {call: add, key: sum, amount: "1"}
    - {by: other, op: put, key: a, value: new}
    - {call: return, value: first, attempt: 2}
    # The check of the late copy holds again.
    - {by: other, op: delete, key: a}
    - {do: deliver}
    - {call: get_int, key: sum, ok: "0"}
    - {call: return, value: second, ok: second}

- name: a conflict does not hide that an earlier copy committed
  steps:
    - {do: fault, rpc: Txn, first: [lose_answer, {reason: conflict, code: ABORTED}]}
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: done, ok: done}
    - {op: add, key: sum, amount: "0", ok: "1"}

- name: an unknown outcome is reported, and the next run works
  timeout_ms: 2000
  steps:
    - {do: fault, rpc: Txn, first: [lose_answer], always: lose_request}
    - {do: fault, rpc: Resolve, always: lose_request}
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: first, error: {kind: unknown}}
    - {do: fault, rpc: Txn, always: pass}
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: second, ok: second}
    - {by: other, op: add, key: sum, amount: "0", ok: "2"}

- name: the first read is retried within the attempt
  steps:
    - {do: fault, rpc: Read, first: [lose_answer, {reason: no_leader, retryable: true}]}
    - {call: run, attempt: 1}
    - {call: get_many, keys: [a, b], ok: [null, null]}
    - {call: put, key: a, value: new}
    - {call: return, value: done, ok: done}

- name: a broken or expired snapshot reruns the closure
  steps:
    - {call: run, attempt: 1}
    - {call: get, key: a}
    - {do: break, rpc: Read}
    - {call: get, key: b, error: {$any: true}}
    - {call: rethrow, attempt: 2}
    - {call: get, key: a}
    - {do: fault, rpc: Read, first: [{reason: reader_expired, retryable: true, code: ABORTED}]}
    - {call: scan, error: {reason: reader_expired}}
    - {call: rethrow, attempt: 3}
    - {call: get, key: a, ok: null}
    - {call: return, value: done, ok: done}

- name: a snapshot that breaks after the last read does not matter
  steps:
    - {call: run, attempt: 1}
    - {call: get, key: a, ok: null}
    - {do: break, rpc: Read}
    - {by: other, op: put, key: b, value: new}
    - {call: put, key: a, value: new}
    - {call: return, value: done, ok: done}

- name: a swallowed retryable read error reruns the closure
  steps:
    - {call: run, attempt: 1}
    - {call: put, key: c, value: new}
    - {call: get, key: a}
    - {do: fault, rpc: Read, first: [lose_answer]}
    - {call: get, key: b, error: {$any: true}}
    # A new stream would be another snapshot.
    - {call: get, key: b, error: {$any: true}}
    - {call: return, value: first, attempt: 2}
    - {call: return, value: second, ok: second}
    - {do: sent, rpc: Txn, count: 0}

- name: a swallowed final read error ends the run
  steps:
    - {by: other, op: add_value, tree: $tree2, key: a, value: red}
    - {call: run, attempt: 1}
    - {call: put, key: a, value: new}
    - {call: get, tree: $tree2, key: a, error: {reason: tree_kind}}
    - {call: return, value: done, error: {kind: not_committed, reason: tree_kind}}
    - {do: sent, rpc: Txn, count: 0}

- name: an error of the closure ends the run and its snapshot
  steps:
    - {call: run, attempt: 1}
    - {call: get, key: a}
    - {call: put, key: a, value: new}
    - {call: raise, error: {kind: other}}
    - {do: ended, rpc: Read}
    - {do: sent, rpc: Txn, count: 0}

- name: a refused commit is final, and runs share a session
  steps:
    - {do: fill, count: 1}
    - {call: run, attempt: 1}
    - {call: add, key: k0000, amount: "1"}
    - {call: return, value: first, error: {kind: not_committed, reason: not_an_integer}}
    - {call: run, attempt: 1}
    - {call: delete, key: k0000}
    - {call: return, value: second, ok: second}
    - {do: sent, rpc: Txn, sessions: 1, calls: [{sequence: 1}, {sequence: 2, lowest_unanswered: 2}]}
    - {call: close}
    # A client may repeat this call, so count the sessions and not the calls.
    - {do: eventually_sent, rpc: CloseSession, sessions: 1}

- name: an expired session is replaced
  steps:
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: done, ok: done}
    - {do: end_session}
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: first, attempt: 2}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: second, ok: second}
    - {do: sent, rpc: Txn, count: 3, sessions: 2}
    - {op: add, key: sum, amount: "0", ok: "2"}

- name: a session that expires after a lost answer is unknown
  steps:
    - {do: fault, rpc: Txn, first: [lose_answer, {outcome: UNKNOWN, reason: no_such_session, code: NOT_FOUND}]}
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: first, error: {kind: unknown, reason: no_such_session}}
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: return, value: second, ok: second}
    - {op: add, key: sum, amount: "0", ok: "2"}
