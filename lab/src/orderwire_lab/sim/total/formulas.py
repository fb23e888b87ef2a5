"""The paper's formulas for the cost of a recovery: PDUs sorted (U) and retransmitted (R).

A window has L PDUs, one from each of n entities. Each PDU has d destinations, each of which misses
it with probability f. U counts the PDUs that go-back would retransmit, and R those retransmitted
selectively.
"""


def _first_lost(lost: int, n: int, d: int, f: float, *, corrected: bool) -> float:
    """P_l: PDU l is the first that some destination misses.

    The published formula has a spurious factor d/n: U applies that factor again, and R counts all
    PDUs.
    """
    spared = (1.0 - f) ** d
    p = spared**lost * (1.0 - spared)
    return p if corrected else p * d / n


def _touched(lost: int, n: int, d: int, window: int) -> float:
    """T_l: an entity's expected PDUs after the failure point, from PDU l on. [S003:eq.1]"""
    r = (n - d) / n
    return d / n * sum(r ** (i - 1) * (window - lost - i + 1) for i in range(1, window - lost + 1))


def sorted_share(n: int, d: int, f: float, *, window: int, corrected: bool) -> float:
    """U/L: the share of a window's PDUs after the failure line. [S003:eq.2] [S003:eq.3]"""
    total = sum(
        _touched(lost, n, d, window) * _first_lost(lost, n, d, f, corrected=corrected)
        for lost in range(window)
    )
    return total * d / n / window


def repeated_share(n: int, d: int, f: float, *, window: int, corrected: bool) -> float:
    """R/L: the share of a window's PDUs that are retransmitted. [S003:eq.4] [S003:eq.5]

    With the corrected P_l it is exactly 1 - (1-f)^d, the probability that some destination misses a
    PDU.
    """
    missed = 1.0 - (1.0 - f) ** d
    total = sum(
        _first_lost(lost, n, d, f, corrected=corrected) * (1.0 + (window - lost - 1) * missed)
        for lost in range(window)
    )
    return total / window
