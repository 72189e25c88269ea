# Which changes by another client make the closure run again.

- name: a changed key reruns the closure, without its first writes
  steps:
    - {op: put, key: a, value: old}
    - {call: run, attempt: 1}
    - {call: get, key: a, ok: a=old}
    - {call: put, key: first, value: new}
    - {by: other, op: put, key: a, value: new}
    - {call: return, value: first, attempt: 2}
    - {call: scan, ok: [a=new]}
    - {call: put, key: second, value: new}
    - {call: return, value: second, ok: second}
    - {call: scan, ok: [a=new, second=new]}
    - {do: ended, rpc: Read}

- name: a key that appears conflicts, also with its tree
  steps:
    - {call: run, attempt: 1}
    - {call: get, key: a, ok: null}
    - {call: put, key: a, value: mine}
    - {by: other, op: put, key: a, value: theirs}
    - {call: return, value: first, attempt: 2}
    - {call: return, value: second, ok: second}
    - {call: get, key: a, ok: a=theirs}

- name: a phantom conflicts on every page
  steps:
    - {do: fill, count: 1100}
    - {call: run, attempt: 1}
    - {call: scan, prefix: k}
    - {call: put, key: a, value: new}
    - {by: other, op: put, key: k0001x, value: phantom}
    - {call: return, value: first, attempt: 2}
    - {call: scan, prefix: k}
    - {call: put, key: a, value: new}
    - {by: other, op: put, key: kz, value: phantom}
    - {call: return, value: second, attempt: 3}
    - {call: return, value: third, ok: third}
    - {call: get, key: a, ok: null}

- name: two inserts into nine keys never give eleven
  steps:
    - {do: fill, count: 9}
    - {call: run, attempt: 1}
    - {call: count, ok: 9}
    - {call: put, key: mine, value: new}
    - {by: other, call: run, attempt: 1}
    - {by: other, call: count, ok: 9}
    - {by: other, call: put, key: theirs, value: new}
    - {by: other, call: return, value: inserted, ok: inserted}
    - {call: return, value: inserted, attempt: 2}
    - {call: count, ok: 10}
    - {call: return, value: full, ok: full}

- name: a delete plus an insert conflicts
  steps:
    - {do: fill, count: 3}
    - {call: run, attempt: 1}
    - {call: scan, prefix: k}
    - {call: put, key: a, value: new}
    - {by: other, call: txn, ops: [{op: delete, key: k0001}, {op: put, key: k0001x, value: old}]}
    - {call: return, value: first, attempt: 2}
    - {call: return, value: second, ok: second}

- name: a swapped tree conflicts, although its keys and versions are the same
  steps:
    - {call: txn, ops: [{op: put, key: a, value: one}, {op: put, tree: $tree2, key: a, value: two}]}
    - {call: run, attempt: 1}
    - {call: get, key: a, ok: a=one}
    - {call: put, key: b, value: new}
    - {by: other, call: txn, ops: [{op: drop_tree}, {op: rename_tree, tree: $tree2, new_name: $tree}]}
    - {call: return, value: first, attempt: 2}
    - {call: scan, ok: [a=two]}
    - {call: return, value: second, ok: second}

- name: a change beyond a limit, or of a counted value, does not conflict
  steps:
    - {do: fill, count: 50}
    - {call: run, attempt: 1}
    - {call: scan, limit: 2, ok: [k0000..k0001]}
    - {call: scan, limit: 2, reverse: true, ok: [k0049..k0048]}
    - {call: count, ok: 50}
    - {call: put, key: a, value: new}
    - {by: other, op: put, key: k0025, value: new}
    - {call: return, value: done, ok: done}

- name: an add conflicts only if it was read
  steps:
    - {call: run, attempt: 1}
    - {call: add, key: sum, amount: "1"}
    - {call: get_int, key: sum, ok: "1"}
    - {by: other, op: add, key: sum, amount: "10"}
    - {call: return, value: first, attempt: 2}
    - {call: get, key: a, ok: null}
    - {call: add, key: sum, amount: "1"}
    - {by: other, op: add, key: sum, amount: "10"}
    - {call: return, value: second, ok: second}
    - {op: add, key: sum, amount: "0", ok: "21"}

- name: after the deadline, the error names the key
  timeout_ms: 2000
  steps:
    - {by: other, op: put, key: calm, value: old}
    - {call: run, attempt: 1}
    - {call: scan}
    - {call: put, key: a, value: new}
    - {by: other, op: put, key: hot-key, value: new}
    - {do: pass_time, ms: 2000}
    - call: return
      value: late
      error: {kind: not_committed, reason: conflict, message: {$mentions: [$tree, hot-key]}}
