"""Handlers for brokers' settings, quotas, log directories and paginated topic listings."""
