"""A bridge's black box: topics that stay on its disk until a window of them is requested.

Start reading at `recorder`, which queues samples and windows for `store`, and runs that in a
thread. It gives each transfer to the spool's appender as a backlog, which is read straight from the
ring. The other parts:

- `store` changes the files and the ledger in an order that survives a crash.
- `files` stores the samples in the spool's segment format, and overwrites the oldest segments.
- `windows` turns each window into transfers, and `ledger` makes both durable.
- `latched` keeps the last samples of latched writers for later windows.
- `requests` reads the windows that `orderwire fleet fetch` requests from the log.

Terms, in addition to those of `orderwire.spool`:

- A *kept stream* is a stream in the ring, and a *part* is its samples in one segment. Its *history*
  is its entry in the ledger, which outlasts the samples.
- A *transfer* is a range of one kept stream, uploaded as a new stream whose numbers start at 1.
- A segment is *pinned* while a transfer waits for its samples. It is not overwritten then.
- A *latched* writer's last samples stay valid while it is present, as a calibration does. Such a
  sample is *spared* if it is copied before its segment is overwritten.
- A *checkpoint* brings the ledger on disk up to date.
"""
