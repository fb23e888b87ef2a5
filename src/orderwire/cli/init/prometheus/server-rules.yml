# Alerts on any Orderwire process that runs with --http HOST:PORT.
# `increase` misses a counter's first value, and a change during an outage of the metrics. Such rules
# therefore also compare the counter with its last earlier value.
groups:
  - name: orderwire-servers
    rules:
      - alert: ProcessNotReady
        expr: up == 0 or orderwire_ready == 0
        for: 5m
        annotations:
          summary: "Read /readyz and the log of {{ $labels.instance }}."
      - alert: PartitionsOffline
        expr: max(orderwire_offline_partitions) > 0
        for: 1m
        annotations:
          summary: "Restart a broker that holds an in-sync replica."
      - alert: TooFewInSyncReplicas
        expr: sum(orderwire_under_min_isr_partitions) > 0
        for: 1m
        annotations:
          summary: "Writes with acks=all fail. Restart the missing brokers."
      - alert: UnderReplicated
        expr: sum(orderwire_under_replicated_partitions) > 0
        for: 10m
        annotations:
          summary: "Restart or replace the missing broker."
      - alert: DiskLow
        expr: orderwire_disk_low > 0
        for: 1m
        annotations:
          summary: "Add or free disk space. The broker's log names the largest topics."
      - alert: LakeDiskLow
        expr: orderwire_lake_disk_low > 0
        for: 1m
        annotations:
          summary: "The disk of {{ $labels.lake }} is running out of {{ $labels.resource }}. Enlarge it, or keep less."
      - alert: DiskFull
        expr: orderwire_disk_full > 0
        annotations:
          summary: "Writes are refused. Add or free disk space at once."
      - alert: BadDisk
        expr: max by (broker, state) (orderwire_bad_disk) > 0
        for: 1m
        annotations:
          summary: "Free space on broker {{ $labels.broker }}, or check its device and kernel log."
      - alert: DiskSlow
        expr: orderwire_disk_oldest_sync_seconds > 1
        for: 5m
        annotations:
          summary: "The disk is slow and delays acknowledgements."
      - alert: CertificateExpires
        expr: orderwire_certificate_remaining_seconds < 30 * 86400
        for: 1h
        annotations:
          summary: "Renew {{ $labels.file }}."
      - alert: CompactionFails
        expr: >
          increase(orderwire_compaction_failures_total[1h]) > 0 or (orderwire_compaction_failures_total > 0
            unless orderwire_compaction_failures_total == last_over_time(orderwire_compaction_failures_total[1d] offset 1h))
        annotations:
          summary: "Compacted topics keep growing. Read the broker's log."
      - alert: CorruptPartitions
        expr: orderwire_corrupt_partitions > 0
        for: 1m
        annotations:
          summary: "No replica has supplied the unreadable records; see orderwire log repair."
      - alert: CorruptionFound
        expr: orderwire_scrub_corruptions_total > 0
        annotations:
          summary: "The background scan has found corruption. Check the disk."
      - alert: CommittedRecordsLost
        expr: orderwire_replication_events_total{event="LostRange"} > 0
        annotations:
          summary: "Committed records may be lost; orderwire cluster status shows the offsets."
      - alert: TransactionHangs
        expr: >
          orderwire_partition_unstable_offsets > 0
            and changes((orderwire_partition_high_watermark - orderwire_partition_unstable_offsets)[20m:]) == 0
        for: 20m
        annotations:
          summary: "A transaction may hang; run kafka-transactions.sh find-hanging."
      - alert: ConsumersBehind
        expr: sum by (group) (deriv(orderwire_consumer_lag{group!~"orderwire-ingest:.*"}[15m])) > 0
        for: 30m
        annotations:
          summary: "The group {{ $labels.group }} is falling behind."
      - alert: MessagesLost
        expr: rate(orderwire_participant_messages_total{event="lost"}[5m]) > 0
        for: 10m
        annotations:
          summary: "Check the network and slow readers."
      - alert: BridgeDrops
        expr: >
          increase(orderwire_bridge_dropped_messages_total[10m]) > 0 or (orderwire_bridge_dropped_messages_total > 0
            unless orderwire_bridge_dropped_messages_total == last_over_time(orderwire_bridge_dropped_messages_total[1d] offset 10m))
        annotations:
          summary: "A bridge has dropped messages. Read its log."
