"""The asyncio runtime: sockets, timers, files and processes that drive the protocol cores."""
