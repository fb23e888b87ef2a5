# Alerts on the sources, ingests and lakes that `orderwire up --http HOST:PORT` reports.
# Adapt the times to the outages that your spools are sized for. `max by` merges the equal series
# of a deployment's hosts.
#
# A robot that is shut down raises no alert for four days. For a longer pause, run `orderwire lake
# explain` with an --end in the future. A bridge in a container cannot distinguish a shutdown from
# any other stop, so SourceStopped waits longer than a night. Shorten its times for a site that
# records around the clock.
#
# A counter is compared with its last value of an hour ago or earlier, so that an outage of the
# metrics neither repeats nor hides an alert. A new series counts from 0, unless its loss is old.
groups:
  - name: orderwire-fleet
    rules:
      - alert: FleetUnreadable
        expr: absent(orderwire_fleet_readable == 1)
        for: 5m
        annotations:
          summary: The other rules may miss problems. The Fleet page shows the cause.
      - alert: SourceDown
        expr: >
          max by (source) (orderwire_fleet_source_up) == 0
            unless on (source) orderwire_fleet_source_state{state="stopped"}
        for: 10m
        annotations:
          summary: "Check the power, uplink and bridge of {{ $labels.source }}."
      - alert: SourceStopped
        expr: >
          max by (source) (orderwire_fleet_status_age_seconds) > 18 * 3600
            and on (source) orderwire_fleet_source_state{state="stopped"}
            unless on (source) (orderwire_fleet_source_switched_off == 1 and orderwire_fleet_status_age_seconds <= 4 * 86400)
            unless on (source) orderwire_lake_source_paused
        for: 30m
        annotations:
          summary: "Start the bridge of {{ $labels.source }}, explain its pause, or retire it."
      - alert: SourceWithoutData
        expr: >
          max by (source) (
            (orderwire_fleet_last_record_age_seconds > 900 or orderwire_fleet_samples_total == 0)
            and orderwire_fleet_source_up == 1)
        for: 5m
        annotations:
          summary: "{{ $labels.source }} is online, but receives nothing from its sensors."
      - alert: SpoolBehind
        # For a stopped source, the backlog's age at the stop counts.
        expr: >
          max by (source) (orderwire_fleet_backlog_age_seconds) > 3600
            unless on (source) (orderwire_fleet_source_state{state="stopped"}
              and on (source) orderwire_fleet_backlog_age_seconds - orderwire_fleet_status_age_seconds <= 3600)
        for: 5m
        annotations:
          summary: "Restore the uplink of {{ $labels.source }} before its spool is full."
      - alert: BacklogStranded
        expr: max by (source) (orderwire_fleet_backlog_samples > 0 and orderwire_fleet_status_age_seconds > 4 * 86400)
        annotations:
          summary: "{{ $value }} samples exist only on {{ $labels.source }}. Switch it on, so that it uploads them."
      - alert: SamplesLost
        expr: >
          max by (source) (last_over_time(orderwire_fleet_lost_samples_total[1h])) > (
            max by (source) (last_over_time(orderwire_fleet_lost_samples_total[1d] offset 1h))
              or 0 * max by (source) (orderwire_fleet_lost_samples_total
                unless time() - orderwire_fleet_last_loss_timestamp_seconds > 86400))
        annotations:
          summary: "{{ $labels.source }} has dropped samples. The Fleet page lists them."
      - alert: RecordingInterrupted
        expr: >
          max by (source) (last_over_time(orderwire_fleet_unknown_gaps_total[1h])) > (
            max by (source) (last_over_time(orderwire_fleet_unknown_gaps_total[1d] offset 1h))
              or 0 * max by (source) (orderwire_fleet_unknown_gaps_total
                unless time() - orderwire_fleet_last_loss_timestamp_seconds > 86400))
        for: 5m
        annotations:
          summary: "{{ $labels.source }} was unable to receive. The Fleet page lists the cause."
      - alert: LakeIncomplete
        expr: >
          max by (source) (orderwire_lake_unexplained_lost_samples + orderwire_lake_unexplained_unknown_intervals
            + orderwire_lake_unexplained_duplicate_intervals) > 0
        for: 20m
        annotations:
          summary: "Close or explain the gaps of {{ $labels.source }}; see orderwire lake gaps."
      - alert: LakeUnreadable
        expr: max by (lake) (orderwire_lake_readable) == 0
        for: 30m
        annotations:
          summary: "The gaps of {{ $labels.lake }} are unknown. The Fleet page shows the cause."
      - alert: SourceClockWrong
        expr: max by (source) (abs(orderwire_fleet_clock_offset_seconds)) > 2
        for: 15m
        annotations:
          summary: "Synchronise the clock of {{ $labels.source }}."
      - alert: SourceCertificateExpires
        expr: min by (source) (orderwire_fleet_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        annotations:
          summary: "Renew the certificate of {{ $labels.source }}."
      - alert: IngestDown
        expr: max by (ingest) (orderwire_fleet_ingest_up) == 0
        for: 5m
        annotations:
          summary: "Restart the ingest into {{ $labels.ingest }} before its records expire."
      - alert: TablesSuspended
        expr: orderwire_ingest_suspended_tables > 0
        for: 5m
        annotations:
          summary: "Some tables get no rows. Remove the cause that the ingest's /readyz names before their records expire."
      - alert: DeadLetters
        expr: >
          increase(orderwire_ingest_dead_letters_total[1h]) > 0 or (orderwire_ingest_dead_letters_total > 0
            unless orderwire_ingest_dead_letters_total == last_over_time(orderwire_ingest_dead_letters_total[1d] offset 1h))
        annotations:
          summary: "Some records could not be decoded. The table {{ $labels.table }}_dead_letters has them, with the reasons."
      - alert: IngestBehind
        expr: max by (ingest) (orderwire_fleet_ingest_lag_seconds > 900 and orderwire_fleet_ingest_lag_records > 0)
        for: 5m
        annotations:
          summary: "The ingest into {{ $labels.ingest }} is stuck, too slow or not running."
