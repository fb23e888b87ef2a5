"""Coverage probes: counters on code paths that some simulation run must reach."""

from collections import Counter

hits: Counter[str] = Counter()
"""How often each probe was hit in this process."""


def probe(name: str) -> None:
    """Count that this path was taken."""
    hits[name] += 1
