"""Logs writers and readers that share a topic but do not match."""

import logging
from collections.abc import Sequence

from orderwire.base import ProcessId
from orderwire.messaging.control import DURABILITIES, Declare, Subscribe
from orderwire.messaging.routing.order_keys import order_name
from orderwire.messaging.subscriptions import ANY_DOMAIN, Subscriptions

_LOG = logging.getLogger(__name__)

LOGGED_MAX = 4_096
"""Distinct mismatches that one participant logs."""


def is_compatible(reader: Subscribe, domain: str, durability: int) -> bool:
    """Whether an advertised reader accepts a writer with this quality of service."""
    return reader.domain in (domain, ANY_DOMAIN) and reader.durability <= durability


class Mismatches:
    """Logs each pair of a written topic and a reader's pattern that does not match, once."""

    def __init__(self, members: Sequence[str]) -> None:
        self.ignored: set[str] = set()
        """Domains whose advertisements are not those of ordinary readers."""
        self._members = members
        self._logged: set[tuple[object, ...]] = set()

    def check(
        self,
        writer: ProcessId,
        topic: Declare,
        member: ProcessId,
        reader: Subscribe,
        others: Subscriptions,
    ) -> None:
        """Warn about a reader of `member`.

        A program may subscribe to one pattern in several orders, so the `others` there with the
        same pattern count as one reader. If one follows any order, it speaks for them.
        """
        offered = topic.domain, topic.durability
        names = self._members[writer], topic.name, self._members[member], reader.pattern
        key = *names, reader.domain, reader.durability, *offered
        if (
            is_compatible(reader, *offered)
            or reader.domain in self.ignored
            or key in self._logged
            or len(self._logged) >= LOGGED_MAX
            or any(
                is_compatible(each, *offered) or each.domain == ANY_DOMAIN != reader.domain
                for each in others.of(topic.name)
                if each.pattern == reader.pattern
            )
        ):
            return
        self._logged.add(key)
        if reader.domain not in (topic.domain, ANY_DOMAIN):
            what, written, read = "order", order_name(topic.domain), order_name(reader.domain)
        else:
            what = "durability"
            written, read = DURABILITIES[topic.durability], DURABILITIES[reader.durability]
        _LOG.warning(
            "no match: %s writes %r as %s, but the reader of %r at %s requests %s; give both the "
            "same %s",
            self._members[writer],
            topic.name,
            written,
            reader.pattern,
            self._members[member],
            read,
            what,
        )
        if len(self._logged) == LOGGED_MAX:
            _LOG.warning("%d mismatches; see Reader.incompatible for further ones", LOGGED_MAX)
