"""Transactions that retry.

`attempts` calls the program's function with a `transaction`, which reads from a `snapshot` and buffers its `writes`.
`body` and `holders` find work that the function has left unfinished.
`commits` sends the checks of those reads together with the writes, exactly once.
"""
