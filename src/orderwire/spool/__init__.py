"""Stores samples and uploads them to the log. It does not depend on live delivery or discovery.

The modules and subpackages:

- `stream` holds the written samples until they are acknowledged, and `upload` appends them.
- The spool keeps them on disk meanwhile, so that they survive an outage and a restart.
- `ring` stores a bridge's kept topics, and uploads only the requested windows.
- `series` orders a bridge's records, so that they need to list fewer causes.
- `status` reports to the log what each run has written and lost.
- `failures` describes why an append has failed: a text, and the error class that writers raise.
- `wall_time`, `timeline` and `earlier_boots` convert stamps to record times.

For the spool, start reading at `appender`. It gives each stream a `backlog` and drives:

- `disk` schedules the writes and reads of `store`, which manages the `segment` files in the
  `directory`. `frames`, `samples` and `state` define their content, and `version1` reads the old
  format. `storage` is the part that `disk` shares with the ring.
- `watch` decides whether the log may be used, and `searches` has `scan` find what it already has.
- `batches` decides when a bridge uploads, and `compression` in which form.
- `uplink`, `cap` and `pacing` decide how fast each backlog is uploaded. `sockets` measures
  and adjusts the connections for `uplink`.
- `losses` reports the samples that can never be uploaded.

Terms:

- The *log* is the brokers' Kafka topics, and a *record* is a sample or a status in it. The class
  `record.SampleRecord` is a sample that waits to be appended.
- A *stream* is one participant's samples of one topic or pattern, numbered from 1.
- A *cause* is an earlier sample that a record's header lists, so that readers deliver it first.
- A *series* is the streams of one pattern of a bridge. The order of its records in the log
  replaces their causes.
- A *stamp* is a sample's group time. Its *record time* is that time corrected to UTC, and a
  *timeline* has the clock origins for that correction.
- A *backlog* is a stream's samples that the log has not acknowledged, in memory or on disk. It is
  *inherited* if no writer of this process has the stream. An *upload* is one attempt to send it.
- A *segment* is an append-only file of samples with its index. The spool and the ring share that
  format.
- The *cap* is the limit on the upload rate, which `--upload-kbit` sets.
- A *kept topic* is one that `--keep` selects. A *window* is a time range of the kept topics that a
  trigger or a request selects for upload. In the spool, a backlog's *window* is instead its samples
  in flight.
- The *ledger* is the file with a ring's windows and the progress of their uploads.
- A *run* is the lifetime of one recording participant, and normally that of its process.
- A *drop* is an entry in a run's status for samples that were lost, or may have been.
- A *chunk* is consecutive samples of one stream, which are stored, loaded and sent together.
- A *commit* appends samples and stream states to the active segment, and waits for the disk. A
  *sealed* segment gets no further commits.
- A *frame* is a checksummed block of a segment. A *span* is one stream's samples in a segment.
- A *batch* is the samples of a bridge that are uploaded at once, so that they compress together.
- A *size class* is the records of similar size, which have their own connections. The *background*
  class carries the ring's windows, and yields to the others.
"""
