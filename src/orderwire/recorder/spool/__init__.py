"""Store and forward: keeps persistent samples on disk until the log has acknowledged them.

Start reading at `appender`, which gives each stream a `backlog` and drives these parts:

- `disk` schedules the writes and reads of `store`, which manages the `segment` files.
- `watch` decides whether the log may be used, and `searches` finds what it already has.
- `batches` decides when a bridge uploads, and `compression` in which form.
- `uplink`, `cap` and `pacing` decide how fast each backlog is uploaded.
- `losses` reports the samples that can never be uploaded.
"""
