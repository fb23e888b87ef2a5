"""The Kafka clients that append streams to the log.

Start reading at `appender`, which uses these parts:

- `brokers` creates the clients, and `worker` runs their blocking calls.
- `kafka_topics` creates the Kafka topics, and reads their settings.
- `timestamps` chooses each record's Kafka timestamp, given the brokers' time from `log_clock`.
"""
