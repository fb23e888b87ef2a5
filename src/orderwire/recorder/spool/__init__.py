"""Store and forward: keeps persistent samples on disk until the log has acknowledged them.

Start reading at `appender`, which gives each stream a `backlog` and drives these parts:

- `disk` schedules the writes and reads of `store`, which manages the `segment` files in the
  `directory`. `frames`, `samples` and `state` define their content, and `version1` reads the old
  format. `storage` is the part that `disk` shares with the ring.
- `watch` decides whether the log may be used, and `searches` has `scan` find what it already has.
- `batches` decides when a bridge uploads, and `compression` in which form.
- `uplink`, `cap` and `pacing` decide how fast each backlog is uploaded. `sockets` measures
  and adjusts the connections for `uplink`.
- `losses` reports the samples that can never be uploaded.

Terms, in addition to those of `orderwire.recorder`:

- A *chunk* is consecutive samples of one stream, which are stored, loaded and sent together.
- A *commit* appends samples and stream states to the active segment, and waits for the disk. A
  *sealed* segment gets no further commits.
- A *frame* is a checksummed block of a segment. A *span* is one stream's samples in a segment.
- A *batch* is the samples of a bridge that are uploaded at once, so that they compress together.
- A *size class* is the records of similar size, which have their own connections. The *background*
  class carries the ring's windows, and yields to the others.
"""
