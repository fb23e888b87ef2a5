"""The reference service: the order book of examples/book_service, on hosts that fail."""
