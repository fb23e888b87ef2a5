"""Released names that have moved out of `cli`."""

from orderwire.aio.waiting import first_of
from orderwire.bridges.bridge import STOP_S
from orderwire.bridges.membership import REJOIN_MAX_S, REJOIN_MIN_S
from orderwire.participant.subscriber.commands import adopt_writers, subscribe

__all__ = ["REJOIN_MAX_S", "REJOIN_MIN_S", "STOP_S", "adopt_writers", "first_of", "subscribe"]
