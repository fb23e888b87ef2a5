"""A lake's tables as a read-only SQL service that speaks MySQL's protocol.

`server` accepts a client, `handshake` logs it in, `connection` reads its commands, and `session`
handles its statements. `engine` runs a query within the `limits`, as one of the `jobs`, in which
the package `mysql` translates it for DuckDB.

mysql-mimic provides the packets, the password check, SET and the layout of `information_schema`.
Its query executor is never used, because it evaluates SQL as Python, without any limit.
"""
