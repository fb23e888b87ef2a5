"""Free places on loopback for tests that open real sockets."""

from orderwire_lab.chaos.ports import free_address


def free_members(*names: str) -> dict[str, str]:
    """Return an address for each name whose port is free for TCP and UDP."""
    return {name: free_address() for name in names}
