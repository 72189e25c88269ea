- name: revoking deletes the keys, through lost answers
  steps:
    - {do: fault, rpc: Grant, first: [lose_answer]}
    - {do: fault, rpc: Revoke, first: [lose_answer]}
    - {call: lease, ttl_ms: 60000}
    - {op: put, key: a, value: new, leased: true}
    - {call: run, attempt: 1}
    - {call: put, key: b, value: new, leased: true}
    - {call: return, value: done, ok: done}
    - {call: count, ok: 2}
    - {call: lease_revoke}
    - {call: count, ok: 0}

- name: a lease is renewed until another client revokes it
  steps:
    - {do: fault, rpc: Renew, first: [lose_request]}
    - {call: lease, ttl_ms: 4000, save: lease}
    - {op: put, key: a, value: new, leased: true}
    - {do: start, call: lease_lost}
    - {do: pass_time, ms: 4200}
    - {do: still_waits}
    - {by: other, call: get, key: a, ok: a=new}
    - {do: revoke, lease: $lease.id}
    - {do: finish}
    - {op: put, key: a, value: new, leased: true, error: {kind: not_committed, reason: no_such_lease}}

- name: a lease whose renewals get no answer is lost by the clock
  steps:
    - {do: fault, rpc: Renew, always: withhold_answer}
    - {call: lease, ttl_ms: 2000}
    - {do: start_clock}
    - {call: lease_lost}
    - {do: elapsed, ms: {$at_most: 4000}}
