"""The record in the log that says which voter may append, and how far the group has come.

Every transaction of an appender includes a new `Register`, so the last committed one is exact.
Kafka fences a transactional producer in favour of whichever comes next, even a stale one. An
appender therefore reads the register after it has fenced the others, and stops if it is outranked.
"""

from typing import Literal

import msgspec

from orderwire.base import PersistenceError
from orderwire.base.parsing import UNREADABLE
from orderwire.messaging.total.core.voting.messages import Founding
from orderwire.records.records import Cause
from orderwire.records.routing import RouterState

SUPERSEDED_MAX = 64


class Register(msgspec.Struct, frozen=True, kw_only=True):
    """The value of the last record with the key `register` in the group's own Kafka topic."""

    version: Literal[1] = 1
    founding: int = 0
    """The `Founding.number` of `lineage`. Both are 0 if the log has no register."""
    lineage: int = 0
    superseded: tuple[int, ...] = ()
    """The lineages of earlier foundings, newest last."""
    appointed: tuple[int, int] = (0, 0)
    """The voters' view and the term of the appender."""
    era: int = 0
    """The `HubState.era` to which `ticket` belongs."""
    ticket: int = 0
    """That of the era's last logged message."""
    past: tuple[Cause, ...] = ()
    """The last logged sample of each recent stream, oldest first."""
    routers: dict[int, RouterState] = {}
    """By stream id, for the streams that are spread over partitions."""

    def fences(self, founding: Founding) -> bool:
        """Return whether a later founding has used the log."""
        return founding.lineage in self.superseded

    def outranks(self, founding: Founding, appointed: tuple[int, int]) -> bool:
        """Return whether a later appender of this founding has used the log."""
        return self.lineage == founding.lineage and self.appointed > appointed

    def claimed(self, founding: Founding, appointed: tuple[int, int], era: int) -> "Register":
        """Return the first register of an appender that is neither fenced nor outranked.

        Voters without directories forget their founding's number, so the log corrects it.
        """
        is_new = self.lineage != founding.lineage
        earlier = dict.fromkeys((*self.superseded, *founding.ancestors, self.lineage))
        superseded = [each for each in earlier if each not in (0, founding.lineage)]
        return msgspec.structs.replace(
            self,
            founding=max(founding.number, self.founding + is_new),
            lineage=founding.lineage,
            superseded=tuple(superseded[-SUPERSEDED_MAX:]),
            appointed=appointed,
            era=era,
            ticket=self.ticket if self.era == era else 0,
        )


encode_register = msgspec.json.Encoder().encode


def decode_register(value: bytes, kafka_topic: str) -> Register:
    """Parse a register. Raises PersistenceError."""
    try:
        return msgspec.json.decode(value, type=Register)
    except UNREADABLE as error:
        raise PersistenceError(
            f"the last record of Kafka topic {kafka_topic!r} is unreadable ({error}); upgrade this "
            "voter, or stop all voters and delete that topic"
        ) from None
