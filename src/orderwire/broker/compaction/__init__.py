"""Log compaction: keeps the last record of each key. See docs/design/broker.md."""
