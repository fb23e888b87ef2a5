# Alerts on the values that the key `gauge` of `orderwire up` exports. Adapt the fields and limits:
# a sensor on batteries may report only once an hour. Add `for: 5m` to ignore shorter episodes.
groups:
  - name: orderwire-devices
    rules:
      - alert: TooHot
        expr: max by (topic, sensor) (orderwire_field_value{field=~"celsius|temperature|DS18B20.Temperature"}) > 90
        annotations:
          summary: "{{ $labels.topic }}{{ $labels.sensor }} is at {{ $value }} °C."
      - alert: DeviceSilent
        expr: min by (topic, sensor) (orderwire_field_age_seconds and on (instance) orderwire_field_readable == 1) > 600
        annotations:
          summary: "{{ $labels.topic }}{{ $labels.sensor }} has sent no value for 10 minutes."
      - alert: DevicesUnwatched
        expr: absent(orderwire_field_readable == 1) or increase(orderwire_field_refused_values_total[1h]) > 0
        for: 5m
        annotations:
          summary: The other rules may miss problems. Read web.log.
