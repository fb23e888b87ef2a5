"""Deterministic randomness: named random streams derived from one seed."""

from random import Random


def stream(seed: int | str, name: str) -> Random:
    """Return a random generator. The same seed and name give the same sequence.

    Use one stream per purpose, so that two algorithms get the same workload and the same delays.
    """
    return Random(f"{seed}/{name}")
