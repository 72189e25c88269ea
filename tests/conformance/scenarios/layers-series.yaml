- name: late and repeated samples, their rollups and a delete
  steps:
    - {call: series_query, ok: []}
    - {call: series_append, series: [{labels: &attic {room: attic}, samples: [[3600000, 8.0], [0, 9.0]]}], ok: 0}
    - {op: series_append, series: [{labels: *attic, samples: [[5, 3.5], [0, 1.5], [-1, 0.25]]}], ok: 0}
    - {call: series_query, ok: [{labels: *attic, samples: [[-1, 0.25], [0, 1.5], [5, 3.5], [3600000, 8.0]]}]}
    - {call: series_query, end_ms: 0, ok: [{samples: [[-1, 0.25]], rollups: []}]}
    - call: series_query
      resolution: hours
      start_ms: 0
      ok:
        - samples: []
          rollups:
            - {start_ms: 0, count: 2, sum: 5.0, minimum: 1.5, maximum: 3.5, variance: 1.0}
            - {start_ms: 3600000, count: 1}
    - {do: fault, rpc: Delete, first: [lose_request]}
    - {call: series_delete, error: {kind: unknown}}
    - {call: series_delete, end_ms: 5, ok: 2}
    - {call: series_query, resolution: days, ok: [{rollups: [{start_ms: 0, count: 2, sum: 11.5}]}]}

- name: matchers and pages
  steps:
    - {call: series_append, series: [&attic_series {labels: {room: attic}, samples: [[1, 1.5], [2, 2.5], [3, 3.5]]}]}
    - {call: series_append, series: [&kitchen {labels: {room: küche, floor: "1"}, samples: [[1, 4.5]]}]}
    - {call: series_query, matchers: [[room, "=", küche]], ok: [*kitchen]}
    - {call: series_query, matchers: [[room, "!=", küche]], ok: [*attic_series]}
    - {call: series_query, matchers: [[room, "=~", "a.*"]], ok: [*attic_series]}
    - {call: series_query, matchers: [[room, "!~", "a.*"], [floor, "=", "1"]], ok: [*kitchen]}
    - {call: series_query, matchers: [[room, "=~", "("]], error: {kind: read, reason: bad_query}}
    - {call: series_query, resolution: labels, ok: [{labels: {room: attic}, samples: []}, {labels: {room: küche}}]}
    - {call: series_page, limit: 2, ok: {series: [{samples: [[1, 1.5], [2, 2.5]]}]}, save: first}
    - {call: series_page, page: $first.next_page, ok: {series: [{samples: [[3, 3.5]]}, *kitchen], next_page: null}}

- name: a small append is repeated without a session
  steps:
    - {do: fault, rpc: Txn, first: [lose_request, lose_answer]}
    - {call: series_append, series: &one [{labels: {room: attic}, samples: [[1, 1.5]]}], ok: 0}
    - {do: sent, rpc: Txn, count: 3, sessions: 0}
    - {call: series_query, ok: *one}

- name: a large append is split, and a replica returns it as one series
  via: replica
  max_age_ms: 5000
  steps:
    - {call: series_append, series: [{labels: {room: attic}, samples: {$repeat: 110000, item: [$n, 0.5]}}], ok: 0}
    - {call: series_query, ok: [{samples: {$length: 110000}}]}
    - {do: sent, rpc: Query, count: {$above: 1}, calls: {$includes: {node: $replica, calamus-own-txn: {$above: 0}}}}
    - {call: series_delete, ok: 110000}
    # The fault comes last, because it may hit the replica, which reads then avoid.
    - {do: fault, rpc: Append, first: [lose_request]}
    - {call: series_append, series: [{labels: {room: attic}, samples: {$repeat: 5000, item: [$n, 0.5]}}], ok: 0}

- name: a collection has a retention, and is dropped
  steps:
    - {call: series_retention, samples_ms: &day 86400000}
    - {call: series_append, series: [{labels: {room: attic}, samples: [[1700000000000, 1.5]]}], ok: 0}
    - {call: series_append, series: [{labels: {room: attic}, samples: [[1, 1.5]]}], ok: 1}
    - {call: series_retention, samples_ms: 172800000, rollups_ms: *day, error: {kind: not_committed}}
    - {call: series_collections, ok: {$includes: {name: $tree, series: 1, samples_ms: *day, rollups_ms: 0}}}
    - {call: series_drop, ok: true}
    - {call: series_drop, ok: false}
    - {call: series_query, ok: []}

- name: a shorter retention says what it removes, and can be taken back
  steps:
    - {call: series_append, series: &both [{labels: {room: attic}, samples: [[1, 1.5], [1700000000000, 2.5]]}]}
    - {call: series_retention, samples_ms: *day, ok: {removed: 1, can_undo: true}}
    - {call: series_query, ok: [{samples: {$length: 1}}]}
    - {call: series_retention}
    - {call: series_query, ok: *both}
    - {call: series_retention, samples_ms: *day, at_once: true, ok: {removed: 1, can_undo: false}}
    - {call: series_retention}
    - {call: series_query, ok: [{samples: {$length: 1}}]}

- name: a delete by a label that no series has is ambiguous
  steps:
    - {call: series_append, series: *both}
    - call: series_delete
      matchers: [[rom, "!=", attic]]
      error: {kind: not_committed, reason: bad_query, message: {$mentions: [rom]}}
    - {call: series_delete, matchers: [[rom, "!=", attic]], allow_unknown_labels: true, ok: 2}
