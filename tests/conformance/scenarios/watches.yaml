- name: transactions arrive whole, in order, and only for the range
  steps:
    - {op: put, key: a0, value: before}
    - {call: watch, prefix: a}
    - {op: put, key: b, value: outside}
    - {call: txn, ops: [{op: put, key: a1, value: new}, {op: delete, key: a0}]}
    - {op: drop_tree}
    - {call: watch_next, ok: [{kind: put, key: a1, value: new}, {kind: delete, key: a0}]}
    - {call: watch_next, ok: [{kind: other}]}
    - {call: close}
    - {do: ended, rpc: Watch}

- name: a break causes neither a gap nor a repeat
  steps:
    - {op: create_tree}
    - {call: watch}
    - {op: put, key: a, value: before}
    - {call: watch_next, ok: [a=before]}
    - {do: fault, rpc: Watch, always: lose_request}
    - {do: break, rpc: Watch}
    - {by: other, op: put, key: a, value: during}
    - {do: fault, rpc: Watch, first: [lose_request]}
    - {call: watch_next, ok: [a=during]}
    - {op: put, key: a, value: after}
    - {call: watch_next, ok: [a=after]}

- name: a break within a large transaction drops its first parts
  steps:
    - {op: create_tree}
    - {call: watch}
    - {do: fault, rpc: Watch, always: lose_request}
    - {do: break, rpc: Watch}
    - by: other
      call: txn
      ops:
        - {op: put, key: a, value: {$bytes: 1100000}}
        - {op: put, key: b, value: {$bytes: 1100000}}
        - {op: put, key: c, value: small}
    # The event `begin` and the first part arrive.
    - {do: fault, rpc: Watch, first: [{cut_after: 2}]}
    - {call: watch_next, ok: [{key: a}, {key: b}, c=small]}

- name: a final refusal ends the watch
  steps:
    - {call: watch}
    - {do: fault, rpc: Watch, always: {reason: new_reason}}
    - {do: break, rpc: Watch}
    - {call: watch_next, error: {kind: read, reason: new_reason}}
