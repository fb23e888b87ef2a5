"""The Kafka clients that append streams to the log. Start reading at `appender`."""
