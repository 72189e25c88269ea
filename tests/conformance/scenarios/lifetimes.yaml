- name: a key expires, not early, and a watch sees a delete
  steps:
    - {op: create_tree}
    - {call: watch}
    - {do: start_clock}
    - {op: put, key: a, value: brief, ttl_ms: 700}
    - {call: watch_next, ok: [a=brief]}
    - {call: watch_next, ok: [{kind: delete, key: a}]}
    - {do: elapsed, ms: {$above: 699}}
    - {call: lifetime, key: a, ok: missing}

- name: a put ends a lifetime, and an add keeps it
  steps:
    - {call: lifetime, key: a, ok: missing}
    - {op: add, key: a, amount: "1", ttl_ms: 600000, ok: "1"}
    - {op: add, key: a, amount: "1", ttl_ms: 9000000, ok: "2"}
    - {op: add, key: a, amount: "1", ok: "3"}
    - {call: lifetime, key: a, ok: &ten_minutes {$above: 500000, $at_most: 610000}}
    - {op: put, key: a, value: lasting}
    - {call: lifetime, key: a, ok: endless}

- name: a run writes lifetimes, and they follow a renamed tree
  steps:
    - {call: run, attempt: 1}
    - {call: put, key: a, value: new, ttl_ms: 600000}
    - {call: add, key: b, amount: "1", ttl_ms: 600000}
    - {call: put, key: c, value: new, ttl_ms: 600000}
    - {call: put, key: c, value: lasting}
    - {call: count, ok: 3}
    - {call: return, value: done, ok: done}
    - {op: rename_tree, new_name: $tree2}
    - {call: lifetime, tree: $tree2, key: a, ok: *ten_minutes}
    - {call: lifetime, tree: $tree2, key: b, ok: *ten_minutes}
    - {call: lifetime, tree: $tree2, key: c, ok: endless}

- name: after a lost answer, reading a lifetime is repeated and writing one is not
  steps:
    - {do: fault, rpc: Txn, first: [lose_answer, lose_answer]}
    # A year has more milliseconds than 32 bits hold.
    - {op: put, key: a, value: new, ttl_ms: 31536000000, error: {kind: unknown}}
    - {call: lifetime, key: a, ok: {$above: 31535000000}}
