"""The overhead equations of active-active replication, and the limit of its speed-up. [S004]

Symbols:

* n: the number of replicas.
* m: messages per synchronisation period.
* r, s: the time to send and to store one message. All costs are times in the same unit.
* a: the number of replicas that receive and store a message in active-standby.
* b: the number of times that a message is transferred in a synchronisation.
"""

from math import ceil

from orderwire.base.errors import LocalProtocolError


def _check(n: int, m: int) -> None:
    if n < 2:
        raise LocalProtocolError(f"n={n} replicas; replication needs at least 2")
    if m < 1:
        raise LocalProtocolError(f"m={m} messages; expected at least 1")


def active_standby_cost(n: int, m: int, r: float, s: float, *, a: int = 1) -> float:
    """Time that active-standby takes for m messages.  [S004:eq.1]"""
    _check(n, m)
    return a * m * (2 * r + s)


def active_active_cost(n: int, m: int, r: float, s: float, *, b: int = 1) -> float:
    """Time that active-active takes to synchronise m messages.  [S004:eq.2]

    Of m messages a replica lacks k = ⌈m (n − 1) / n⌉.
    """
    _check(n, m)
    k = ceil(m * (n - 1) / n)
    return (n + 1 + k * b) * r + k * s


def relay_cost(n: int, m: int, r: float) -> float:
    """The cost that (2) omits: the leader relays (n − 1) / n of all messages and responses."""
    _check(n, m)
    return 2 * r * m * (n - 1) / n


def printed_loss_at_best(n: int, m: int, r: float, s: float) -> float:
    """T_AA − T_AS for a = b = 1, as published. It does not follow from (1) and (2)."""
    _check(n, m)
    return ((n - 1) / n + n) * r - ceil(m / n) * s


def loss_at_best(n: int, m: int, r: float, s: float) -> float:
    """T_AA − T_AS for a = b = 1, without rounding up."""
    _check(n, m)
    return (n + 1) * (1 - m / n) * r - m / n * s


def printed_gain_at_worst(n: int, m: int, r: float, s: float) -> float:
    """T_AS − T_AA for a = n − 1, b = 2, as published. It lacks m and a factor of n − 1."""
    _check(n, m)
    return (n - 2 / n - 3) * r + (n - 1) / n * s


def gain_at_worst(n: int, m: int, r: float, s: float) -> float:
    """T_AS − T_AA for a = n − 1, b = 2, without rounding up."""
    _check(n, m)
    squared = (n - 1) ** 2 / n
    return (2 * m * squared - (n + 1)) * r + m * squared * s


def speed_up(n: int, sigma: float) -> float:
    """The maximum speed-up of n replicas, each of which stores every message on its own disk.

    `sigma` is the cost of a message in a synchronised batch, relative to its cost on its own.
    """
    _check(n, 1)
    if not sigma >= 0:
        raise LocalProtocolError(f"sigma={sigma}; expected a share of at least 0")
    return n / (1 + (n - 1) * sigma)


def speed_up_with_own_share(n: int, sigma: float) -> float:
    """`speed_up` when a replica stores its own share a second time, in the round's batch.

    Orderwire does this: a journal holds the share as it arrived, and the log holds all messages in
    order.
    """
    return 1 / (1 / speed_up(n, sigma) + sigma / n)


def messages_through(n: int, *, spread: bool, relayed: bool) -> float:
    """How often a produced message crosses the busiest broker's network link, in or out.

    With `spread`, each replica receives a share of the messages; with `relayed`, it receives them
    from the leader instead of from clients. Without `spread`, one broker receives all messages and
    sends each to the others.
    """
    _check(n, 1)
    if not spread:
        return float(n)
    return 1 + (3 if relayed else 1) * (n - 1) / n


def sigma_of(n: int, gain: float) -> float:
    """The inverse of `speed_up`: the `sigma` at which n replicas achieve this gain."""
    _check(n, 1)
    if not 0 < gain <= n:
        raise LocalProtocolError(
            f"gain={gain}; with {n} replicas, expected more than 0 and at most {n}"
        )
    return (n / gain - 1) / (n - 1)


TABLE_5 = {5: (1.098, 1.133), 10: (1.191, 1.206), 20: (1.320, 1.346)}
"""Published time ratios of active-standby to active-active, by number of clients. [S004:tab.5]

Each pair has the ratio for producers and the ratio for consumers.
"""


def claimed_end_to_end() -> dict[int, float]:
    """The gains that the paper derives from Table 5 (1.11 to 1.33): the mean of each pair."""
    return {users: sum(ratios) / 2 for users, ratios in TABLE_5.items()}
