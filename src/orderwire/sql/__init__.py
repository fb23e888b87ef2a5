"""A lake's tables as a read-only SQL service that speaks MySQL's protocol.

`server` accepts a client, `connection` logs it in, and `session` handles its statements. `dialect`
respells a query for Spark, and `engine` runs it within the `limits`, once `allowed` has checked its
plan. `local` gives `orderwire lake sql` the same engine.

The protocol comes from mysql-mimic. Its own query executor is never used, because it evaluates SQL
as Python, without a limit and on the event loop.
"""
