# Each contender has one key in the tree, so a count shows that it has joined the queue.

- name: contenders get the lock in their order, with rising fences
  steps:
    - {call: lock, name: job, ttl_ms: 60000, save: first}
    - {do: start, by: other, call: lock, name: job, ttl_ms: 60000}
    - {do: eventually, call: count, prefix: job/, ok: 2}
    - {do: start, by: third, call: lock, name: job, ttl_ms: 60000}
    - {do: eventually, call: count, prefix: job/, ok: 3}
    - {do: still_waits, by: other}
    - {call: unlock}
    - {do: finish, by: other, ok: {fence: {$above: $first.fence}}, save: second}
    - {do: still_waits, by: third}
    - {by: other, call: unlock}
    - {do: finish, by: third, ok: {fence: {$above: $second.fence}}}
    - {by: third, call: unlock}
    - {call: count, ok: 0}

- name: a contender that leaves the queue does not pass the lock on
  steps:
    - {by: other, call: lock, name: job, ttl_ms: 60000}
    - {by: other, op: put, key: job/00000000000000ff, value: ""}
    - {do: start, call: lock, name: job, ttl_ms: 60000}
    - {do: eventually, by: other, call: count, ok: 3}
    - {do: still_waits}
    - {by: other, op: delete, key: job/00000000000000ff}
    - {do: still_waits}
    - {by: other, call: unlock}
    - {do: finish}
    - {call: unlock}

- name: a holder that cannot renew loses the lock, and its guard fails
  steps:
    - {call: lock, name: job, ttl_ms: 4000}
    - {call: txn, when: [{guard: lock}], ops: [{op: put, key: a, value: held}], ok: {guards_held: true}}
    - {do: fault, rpc: Renew, always: lose_request}
    - {by: other, call: lock, name: job, ttl_ms: 60000}
    - {call: txn, when: [{guard: lock}], ops: [{op: put, key: a, value: lost}], ok: {guards_held: false}}
    - {by: other, call: unlock}

- name: lost and late copies leave one key, whose version is the fence
  steps:
    - {do: fault, rpc: Txn, first: [delay_request, lose_answer]}
    - {call: lock, name: job, ttl_ms: 60000, save: lock}
    - {do: deliver}
    - {call: scan, ok: [{version: $lock.fence}]}
    - {call: unlock}
    - {call: count, ok: 0}

- name: a name that begins with another is a lock of its own
  steps:
    - {by: other, call: lock, name: job/part, ttl_ms: 60000}
    - {call: lock, name: job, ttl_ms: 60000}
    - {call: unlock}
    - {by: other, call: unlock}

- name: an election has one leader, and an observer sees each value
  steps:
    - {call: leader, name: chief, ok: null}
    - {call: campaign, name: chief, value: anna, ttl_ms: 60000}
    - {by: third, call: observe, name: chief, ok: anna}
    - {do: start, by: other, call: campaign, name: chief, value: ben, ttl_ms: 60000}
    # A candidate has a second key for its value.
    - {do: eventually, call: count, ok: 4}
    - {call: proclaim, value: anna again}
    - {by: third, call: observe, name: chief, ok: anna again}
    - {do: still_waits, by: other}
    - {call: resign}
    - {do: finish, by: other}
    - {call: leader, name: chief, ok: ben}
    - {by: third, call: observe, name: chief, ok: ben}
    - {by: other, call: resign}
    - {by: third, call: observe, name: chief, ok: null}

- name: an election has the same keys in every language
  steps:
    - {op: put, key: chief/00000000000000ff, value: ""}
    - {op: put, key: chief/00000000000000ff/value, value: anna}
    - {op: put, key: chief/0000000000000001, value: ""}
    - {op: put, key: chief/0000000000000001/value, value: ben}
    - {call: leader, name: chief, ok: anna}

- name: the deposed leader of an election cannot proclaim
  steps:
    - {call: campaign, name: chief, value: anna, ttl_ms: 60000}
    - {by: other, op: delete_range}
    - {call: proclaim, value: anna again, error: {kind: not_committed}}
    - {call: count, ok: 0}
