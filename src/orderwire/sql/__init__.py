"""A lake's tables as a read-only SQL service that speaks MySQL's protocol.

`server` accepts a client, `handshake` logs it in, `connection` reads its commands, and `session`
handles its statements. `engine` runs a query within the `limits`, on one of two backends. For
`duckdb_backend`, the package `mysql` translates it. For `spark_backend`, `dialect` respells it and
`allowed` checks its plan; `local` lends that Spark to `orderwire lake sql`.

mysql-mimic provides the packets, the password check, SET and the layout of `information_schema`.
Its query executor is never used, because it evaluates SQL as Python, without any limit.
"""
