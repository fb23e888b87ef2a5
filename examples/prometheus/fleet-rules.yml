# Alerts on the sources, ingests and lakes that `orderwire up --http HOST:PORT` reports.
# Adapt the times to the outages that your spools are sized for. `max by` merges the equal series
# of a deployment's hosts.
#
# A robot that is shut down raises no alert. A bridge in a container cannot distinguish a shutdown
# from any other stop, so SourceStopped waits longer than a night. Shorten that time for a site
# that records around the clock.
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
          max by (source) (orderwire_fleet_source_state{state="stopped"})
            unless on (source) orderwire_fleet_source_switched_off == 1
        for: 18h
        annotations:
          summary: "Start the bridge of {{ $labels.source }}, or retire it."
      - alert: SourceWithoutData
        expr: >
          max by (source) (
            (orderwire_fleet_last_record_age_seconds > 900 or orderwire_fleet_samples_total == 0)
            and orderwire_fleet_source_up == 1)
        for: 5m
        annotations:
          summary: "{{ $labels.source }} is online, but receives nothing from its sensors."
      - alert: SpoolBehind
        expr: >
          max by (source) (orderwire_fleet_backlog_age_seconds) > 3600
            unless on (source) orderwire_fleet_source_state{state="stopped"}
        for: 5m
        annotations:
          summary: "Restore the uplink of {{ $labels.source }} before its spool is full."
      - alert: SamplesLost
        # The second line covers a source that already has losses when it first appears.
        expr: >
          max by (source) (delta(orderwire_fleet_lost_samples_total[1h]) > 0
            or (orderwire_fleet_lost_samples_total > 0 unless orderwire_fleet_lost_samples_total offset 1h))
        annotations:
          summary: "{{ $labels.source }} has dropped samples. The Fleet page lists them."
      - alert: RecordingInterrupted
        expr: max by (source) (delta(orderwire_fleet_unknown_gaps_total[1h])) > 0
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
      - alert: IngestBehind
        expr: max by (ingest) (orderwire_fleet_ingest_lag_seconds > 900 and orderwire_fleet_ingest_lag_records > 0)
        for: 5m
        annotations:
          summary: "The ingest into {{ $labels.ingest }} is stuck, too slow or not running."
