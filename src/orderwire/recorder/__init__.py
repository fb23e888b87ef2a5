"""Stores samples and uploads them to the log. It does not depend on live delivery or discovery.

Terms:

- The *log* is the brokers' Kafka topics, and a *record* is a sample in it.
- A `stream` is one process's numbered samples of one topic or pattern.
- `upload` appends the streams to the log, and holds their samples until they are acknowledged.
- A `series` is a bridge's records whose order in the log replaces their causes.
- The `spool` holds them on disk, so that they survive an outage and a restart.
- The `ring` holds the samples of kept topics, of which only requested *windows* are uploaded.
- `status` records state what a *run*, one life of a process, has written and lost.
"""
