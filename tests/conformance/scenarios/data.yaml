- name: keys and values are bytes, in the order of bytes
  steps:
    - {op: put, key: "\xff\xff", value: "\0\x80\n"}
    - {op: put, key: "\x80", value: ""}
    - {op: put, key: "\0", value: zero}
    - {call: get, key: "\x80", ok: {key: "\x80", value: "", version: {$above: 0}}}
    - {call: scan, ok: ["\0=zero", "\x80=", "\xff\xff=\0\x80\n"]}
    - {call: count, prefix: "\xff", ok: 1}
    - {op: delete, key: "\x80"}
    - {call: get, key: "\x80", ok: null}

- name: a value may exceed the usual limit of gRPC
  steps:
    - {op: put, key: a, value: {$bytes: 4300000}}
    - {call: get, key: a, ok: {value: {$bytes: 4300000}}}
    - {op: put, key: {$bytes: 2049}, value: new, error: {kind: not_committed, reason: key_too_long}}

- name: integers have 64 bits
  steps:
    - {op: add, key: sum, amount: "9223372036854775807", ok: "9223372036854775807"}
    - {op: add, key: sum, amount: "1", error: {kind: not_committed, reason: overflow}}
    - {op: add, key: sum, amount: "-9223372036854775808", ok: "-1"}

- name: guards choose the branch
  steps:
    - {op: put, key: a, value: old}
    - {call: get, key: a, save: entry}
    - call: txn
      when:
        - {guard: exists, key: a}
        - {guard: missing, key: b}
        - {guard: value, key: a, value: old}
        - {guard: version, key: a, version: $entry.version}
      ops: [{op: put, key: a, value: new}]
      ok: {guards_held: true}
    - call: txn
      when: [{guard: version, key: a, version: $entry.version}]
      ops: [{op: delete, key: a}]
      otherwise: [{op: get, key: a}]
      ok: {guards_held: false, results: [a=new]}

- name: scans and counts take ranges
  steps:
    - {do: fill, count: 1200}
    - {call: scan, ok: [k0000..k1199]}
    - {call: scan, start: k0010, end: k0020, reverse: true, limit: 3, ok: [k0019..k0017]}
    - {call: scan, prefix: k003, ok: [k0030..k0039]}
    - {call: count, ok: 1200}
    - {call: count, start: k1150, ok: 50}
    - {op: delete_range, prefix: k00, ok: 100}
    - {call: count, end: k0101, ok: 1}

- name: trees are created, listed, renamed and dropped
  steps:
    - {call: get, key: a, error: {kind: read, reason: no_such_tree}}
    - {op: create_tree}
    - {call: trees, ok: {$includes: {name: $tree, entries: 0}}}
    - {op: put, key: a, value: old}
    - {op: rename_tree, new_name: $tree2}
    - {call: trees, ok: {$includes: {name: $tree2, entries: 1}, $not: {$includes: {name: $tree}}}}
    - {op: drop_tree, tree: $tree2}
    - {call: scan, tree: $tree2, error: {kind: read, reason: no_such_tree}}

- name: a key of a multi-value tree has a sorted set
  steps:
    - {op: add_value, key: a, value: red, ok: 1}
    - {op: add_value, key: a, value: red, ok: 0}
    - {op: add_value, key: a, value: blue, ok: 1}
    - {op: add_value, key: b, value: green, when: [{guard: lacks_value, key: a, value: green}], ok: 1}
    - {op: get_values, key: a, ok: [blue, red]}
    - {op: remove_value, key: a, value: red, when: [{guard: has_value, key: a, value: red}], ok: 1}
    - {call: list_values, ok: [[a, blue], [b, green]]}
    - {call: list_values, start: b, ok: [[b, green]]}
    - {op: put, key: a, value: plain, error: {kind: not_committed, reason: tree_kind}}

- name: multi-values are listed over several pages
  steps:
    - {do: fill, count: 1200, values_of: a}
    - {op: add_value, key: b, value: green}
    - {do: fault, rpc: List, first: [pass, lose_answer]}
    - {call: list_values, ok: {$length: 1201, $includes: [b, green]}}
