- name: a run, a session, a watch and a lease outlive the only node that the client was given
  via: leader
  steps:
    - {call: session_open, ttl_ms: 600000}
    - {call: lease, ttl_ms: 30000}
    - {op: put, key: leased, value: new, leased: true, session: true}
    - {call: watch}
    - {call: run, attempt: 1}
    - {call: get_int, key: sum, ok: "0"}
    - {call: add, key: sum, amount: "1"}
    - {do: kill_leader}
    - {call: return, value: done, ok: done}
    - {op: add, key: sum, amount: "1", session: true, ok: "2"}
    - {call: lease_revoke}
    - {call: watch_next, ok: ["sum=\x01\0\0\0\0\0\0\0"]}
    - {call: watch_next, ok: ["sum=\x02\0\0\0\0\0\0\0"]}
    - {call: watch_next, ok: [{kind: delete, key: leased}]}
