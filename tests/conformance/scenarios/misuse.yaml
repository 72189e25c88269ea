# A client never reports success for what it did not do.

- name: a closure that leaves work behind commits nothing
  steps:
    - {op: create_tree}
    - {call: run, attempt: 1}
    - {call: add, key: payer, amount: "-1"}
    - {call: abandon, key: payee, error: &unawaited {kind: not_committed, reason: unawaited_work}}
    - {call: run, attempt: 1}
    - {call: abandon, key: payee, error: *unawaited}
    - {call: scan, ok: []}

- name: a closure that leaves only a read behind commits
  only: [asyncio, node]
  steps:
    - {call: run, attempt: 1}
    - {call: put, key: a, value: new}
    - {call: prefetch, key: b}
    - {call: scan, ok: [a=new]}

- name: a closed session runs nothing
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {op: add, key: sum, amount: "1", session: true}
    - {call: session_close}
    - {op: add, key: sum, amount: "1", session: true, error: {reason: no_such_session}}
    - {op: add, key: sum, amount: "0", ok: "1"}

- name: a lifetime of zero, and a revoked lease, do not mean for ever
  steps:
    - {op: create_tree}
    - {op: put, key: a, value: new, ttl_ms: 0, error: {kind: not_committed}}
    - {call: lease, ttl_ms: 60000}
    - {call: lease_revoke}
    - {op: put, key: a, value: new, leased: true, error: {kind: not_committed, reason: no_such_lease}}
    - {call: scan, ok: []}

- name: a misspelt guard, lifetime or database is refused
  only: [python, asyncio, node]
  steps:
    - {call: misspell, of: txn, key: a, option: guards, error: {kind: other, message: {$mentions: [guards]}}}
    - {call: misspell, of: put, key: a, option: expiry, error: {kind: other, message: {$mentions: [expiry]}}}
    - {call: misspell, of: connect, key: a, option: dbname, error: {kind: other, message: {$mentions: [dbname]}}}
    - {do: sent, rpc: Txn, count: 0}

- name: nothing works after its client has closed
  only: [python, asyncio, node]
  steps:
    - {call: session_open, ttl_ms: 60000}
    - {call: lock, tree: $tree2, name: l, ttl_ms: 60000}
    - {call: watch}
    - {call: close_client}
    - {op: put, key: a, value: new, error: &closed {kind: not_committed, reason: closed}}
    - {op: put, key: a, value: new, session: true, error: *closed}
    - {call: counter_add, counter: c, amount: "1", error: *closed}
    - {call: unlock, error: *closed}
    - {call: run, attempt: 1}
    - {call: put, key: a, value: new}
    - {call: return, value: done, error: *closed}
    - {call: watch_next, error: {kind: read, reason: closed}}
    - {call: scan, error: {kind: read, reason: closed}}

- name: each forked child counts in a session of its own
  only: [python]
  steps:
    - {call: counter_add, counter: c, amount: "1", ok: "1"}
    - {call: fork, calls: [&count {call: counter_add, collection: $tree, counter: c, amount: "1"}], ok: [{ok: "2"}]}
    - {call: fork, calls: [*count], ok: [{ok: "3"}]}
    - {call: counter_add, counter: c, amount: "1", ok: "4"}

- name: a forked child that cannot connect says so
  only: [asyncio]
  steps:
    - {call: counter_add, counter: c, amount: "1", ok: "1"}
    - {call: fork, calls: [*count], ok: [&forked {error: {kind: not_committed, reason: forked}}]}
    - {call: counter_add, counter: c, amount: "1", ok: "2"}

- name: a forked child neither uses nor ends what its parent has opened
  only: [python, asyncio]
  steps:
    - {call: counter_add, counter: c, amount: "1"}
    - {call: session_open, ttl_ms: 600000}
    - {call: lease, ttl_ms: 600000}
    - {call: lock, tree: $tree2, name: l, ttl_ms: 600000}
    - call: fork
      calls:
        - {call: txn, session: true, ops: [{op: put, tree: $tree, key: a, value: child}]}
        - {call: session_close}
        - {call: lease_revoke}
        - {call: unlock}
        - {call: lease_lost}
      ok: [*forked, *forked, *forked, *forked, {ok: null}]
    - {do: sent, rpc: CloseSession, count: 0}
    - {do: sent, rpc: Revoke, count: 0}
    - {op: put, key: a, value: parent, session: true, leased: true, when: [{guard: lock}], ok: null}

- name: a forked child does not take its parent's watch
  only: [asyncio]
  steps:
    - {op: create_tree}
    - {call: watch}
    - {call: fork, calls: [{call: watch_next}], ok: [{error: {kind: read, reason: forked}}]}
    - {op: put, key: a, value: parent}
    - {call: watch_next, ok: [a=parent]}
