"""Replicated services whose members fail, among them that of examples/book_service."""
