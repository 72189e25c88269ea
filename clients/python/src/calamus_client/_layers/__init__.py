"""Secondary indexes, text indexes, counters and time series. proto/README.md says which calls may be repeated.

`indexes`, `counters` and `series` have the handles. `queries` and `samples` build messages for them and for `op`.
"""
