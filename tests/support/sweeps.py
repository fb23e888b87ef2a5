"""Sweeps: with `SWEEP=1`, some tests use far more seeds or a larger size, and have no timeout."""

import os

IS_SWEEP = os.environ.get("SWEEP") == "1"


def scaled(usual, *, sweep):
    """Return a test's number of runs, seeds or step."""
    return sweep if IS_SWEEP else usual


def swept(cases):
    """Return parameters that only a sweep has: `[0, *swept(range(1, 100))]`."""
    return list(cases) if IS_SWEEP else []
