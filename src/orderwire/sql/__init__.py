"""A lake's tables as a read-only SQL service that speaks MySQL's protocol.

`server` accepts a client, `handshake` logs it in, `connection` reads its commands, and `session`
handles its statements. `dialect` respells a query for Spark, and `engine` runs it within the
`limits`, once `allowed` has checked its plan. `local` gives `orderwire lake sql` the same engine.

mysql-mimic provides the packets, the password check, SET and the layout of `information_schema`.
Its query executor is never used, because it evaluates SQL as Python, without any limit.
"""
