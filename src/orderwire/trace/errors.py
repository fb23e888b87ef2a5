"""Exceptions for invalid traces."""

from orderwire.base import OrderwireError


class TraceError(OrderwireError):
    """A trace is invalid, incomplete or cannot be written."""


class TraceRecordError(TraceError):
    """One record of a trace topic cannot be decoded. An audit may skip it."""


class TraceVersionError(TraceError):
    """A trace has a schema version that this release does not support."""
