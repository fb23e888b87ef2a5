"""A bridge's black box: topics that stay on its disk until a window of them is requested.

`files` stores the samples in the spool's segment format, and overwrites the oldest. `store` turns
each window into *transfers*: ranges of one kept stream, each uploaded as a new stream whose numbers
start at 1. `ledger` makes windows and transfers durable. `recorder` runs all that in a thread, and
gives each transfer to the spool's appender as a backlog, which is read straight from the ring.
`latched` keeps the last samples of latched writers for later windows.
"""
