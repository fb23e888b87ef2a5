"""Finds the samples that a lake lacks, by comparing announced numbers with those that arrived.

Terms:

- A *source* is a bridge or participant, by name. A *run* lasts from one of its starts to its end.
  Its *status records* announce the samples that it has written or dropped (`records.status`).
- A *stream* is one writer's samples, numbered from 1 (`streams`). A *plain record* belongs to no
  stream, and its offset serves as its number.
- A *span* is a range of numbers, with a time and an offset at each end. A *series* identifies the
  owner of the numbers, such as a stream or a partition (`sequences.spans`).
- *Arrivals* are the spans of the records that an ingest has read (`sequences.arrivals`).
- The *account* of a table is its arrivals. Each commit updates it along with the rows (`ledger`).
- A *reading* is the status records that an ingest has read, with the log's end offsets from just
  afterwards (`readings`). It is stored in the table's folder, but is not part of a commit.
- The *holdings* of an ingest are its tables, with their files and positions (`holdings`).
- A *dead letter* is a record that went to the dead-letter table instead of becoming a row. In
  `dead_letters`, a "run" is a sequence of them that no row of their topic interrupts.
- The *horizon* is the time before which samples have expired from a table (`horizon`).
- A *backfill* is the rows that a robot's bag has added for one topic. An *explanation* is an
  operator's reason for the gaps in an interval (`amendments`).
- The *evidence* is the input from which gaps are derived: arrivals, status records, positions, dead
  letters, backfills and the horizon (`evidence`).
- A *gap* is a time interval in which samples of a topic have no row, may have none, or have
  several. Its *state*, such as `lost`, `pending` or `unknown`, classifies it (`report`).
- A *hole* is a gap that still has its span, before it is reduced to times and a count (`evidence`).
- The *coverage* is the totals of one source's topic in one table (`report`).

`lakes.find_gaps` collects the evidence of each ingest. `contents` loads the account, and scans the
rows only if the account is missing or corrupt, or may differ from them. `derive` then needs no I/O.
`streams` subtracts the numbers that arrived from those that are expected, and decides whether each
hole is lost or still pending. `topics` explains holes by offsets that expired or were compacted,
and adds dead letters, deleted rows and duplicates. `sources` adds the gaps that have no numbers,
such as a bridge's downtime. `publishers` refines the gaps with the numbers of DDS writers, and
backfills shrink or close them. Finally, `subsets` and `filters` narrow the report, and explanations
mark the gaps that no longer count as failures.

Read `report` and `evidence` first, for the output and the input. Continue with `derive`, `streams`,
`topics` and `sources`, and then with `lakes` and `contents`. `ledger` and `readings` are the side
that an ingest writes.
"""
