"""Logs a participant's status records.

Start reading at `reporter`, which takes a *snapshot* of the `run` at intervals. A snapshot consists
of *pages*, which list streams, drops and windows, and of a *heartbeat* with the run's totals.

- `streams` and `drops` maintain the entries, and `pages` divides them into pages.
- `delivery` sends the changed pages and the heartbeat through `producer`.
- `journal` keeps a snapshot in the spool until the log has it.

Times are monotonic until a record is sent, so that a corrected clock also corrects earlier times.
"""
