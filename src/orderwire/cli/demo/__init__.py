"""`orderwire demo`: its options, progress display and printed result."""

from orderwire.cli.demo.command import command

__all__ = ["command"]
