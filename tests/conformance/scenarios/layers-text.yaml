- name: words, phrases and prefixes, the best match first
  steps:
    - {op: put, key: a, value: &wren '{"title": "The wren", "body": "A small bird sings in the old hedge"}'}
    - {do: index, kind: text, index: t, fields: [title, body], language: english}
    - {op: put, key: b, value: '{"title": "Birds", "body": "Birds, small birds"}'}
    - {op: put, key: c, value: '{"title": "Hedges", "body": "Old and green"}'}
    - call: text_search
      index: t
      query: bird
      ok: {total: 2, matches: [{key: b, score: {$not: 0.0}}, {key: a, value: *wren}]}
    - {call: text_search, index: t, query: '"old hedge"', ok: {matches: [{key: a}]}}
    - {call: text_search, index: t, query: "gre* OR title:wren", ok: {total: 2}}
    - {call: text_search, index: t, query: bird, limit: 1, ok: {total: 2, matches: [{key: b}]}}
    - {call: text_search, index: t, query: bird, offset: 1, keys_only: true, ok: {total: 2, matches: [a=]}}
    - {call: text_search, index: t, query: bird, limit: 1001, error: {kind: read, reason: bad_query}}

- name: a document is found by the transaction that writes it
  steps:
    - {do: index, kind: text, index: t}
    - call: txn
      ops: [{op: put, key: a, value: wren}, {op: text_search, index: t, query: wren}]
      ok: {results: [null, {total: 1, matches: [a=wren]}]}
    - {do: fault, rpc: Txn, first: [lose_answer]}
    - {op: text_search, index: t, query: owl, ok: {total: 0, matches: []}}

- name: an index is created, listed and dropped
  steps:
    - {do: fill, count: 1}
    - {do: index, kind: text, index: t, fields: [body], skip_other_values: true}
    - {call: text_create, index: u, language: elvish, error: {kind: not_committed, reason: bad_definition}}
    - {call: text_status, index: t, ok: {state: ready, skipped: 1}}
    - {call: index_status, index: t, ok: null}
    - {call: text_list, ok: {$includes: {tree: $tree, name: t, fields: [body], state: ready}}}
    - {call: text_drop, index: t, ok: true}
    - {call: text_status, index: t, ok: null}
    - {call: text_search, index: t, query: wren, error: {kind: read, reason: no_such_index}}

- name: what people type is no error, and plain words have no operators
  steps:
    - {do: index, kind: text, index: t}
    - {op: put, key: a, value: do not disturb}
    - {call: text_search, index: t, query: "(disturb", ok: {total: 1, warnings: {$length: 1}}}
    - {call: text_search, index: t, query: "", ok: {total: 0}}
    - {call: text_search, index: t, query: DO NOT DISTURB, ok: {total: 0}}
    - {call: text_search, index: t, query: 'DO NOT "DISTURB*', plain: true, ok: {total: 1, warnings: []}}
    - {op: text_search, index: t, query: DO NOT DISTURB, plain: true, ok: {total: 1}}

- name: a new match reruns the closure, and another document does not
  steps:
    - {do: index, kind: text, index: t}
    - {call: run, attempt: 1}
    - {call: text_search, index: t, query: wren, ok: {total: 0}}
    - {call: put, key: mine, value: wren}
    - {by: other, op: put, key: theirs, value: wren}
    - {call: return, value: first, attempt: 2}
    - {call: text_search, index: t, query: wren, ok: {total: 1, matches: [theirs=wren]}}
    - {call: put, key: mine, value: owl}
    - {call: text_search, index: t, query: owl, error: {kind: not_committed, reason: query_after_write}}
    - {by: other, op: put, key: third, value: crow}
    - {call: return, value: second, ok: second}

- name: a rebuild is repeated after a lost answer
  steps:
    - {op: put, key: a, value: wren}
    - {call: text_rebuild, index: t, error: {kind: not_committed, reason: no_such_index}}
    - {do: index, kind: text, index: t}
    - {do: fault, rpc: Rebuild, first: [lose_answer]}
    - {call: text_rebuild, index: t, ok: ready}
    - {call: text_search, index: t, query: wren, ok: {total: 1}}
