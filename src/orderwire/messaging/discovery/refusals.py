"""Collects the refusals that a joining participant receives, and decides whether they are final."""

import logging

from orderwire.messaging.discovery.core.commands import JoinRefused
from orderwire.messaging.discovery.sockets.faults import LinkRefusal, Reason

_LOG = logging.getLogger("orderwire.messaging.discovery.discovering")


class JoinRefusedError(ConnectionRefusedError, TimeoutError):
    """The bootstrap server or all seeds refuse this member."""


class AddressInUseError(JoinRefusedError):
    """A member behind another NAT has the same private address and port."""


class JoinRefusals:
    """The reasons why one participant has not joined its domain."""

    def __init__(self, name: str, domain: str) -> None:
        self._name, self._domain = name, domain
        self.contacts: tuple[str, ...] = ()
        """The resolved bootstrap server or seeds."""
        self._final: dict[str, LinkRefusal] = {}
        """By contact: handshake refusals that a retry would only repeat."""
        self.temporary = ""
        """Why the latest request for an id was deferred."""

    def on_handshake(self, contact: str, refusal: LinkRefusal, *, any_port: bool) -> None:
        """Record a refusal if it is final. With `any_port`, another port resolves a conflict."""
        if refusal.reason is Reason.PERMANENT or (refusal.reason is Reason.IN_USE and any_port):
            self._final[contact] = refusal

    def on_id_request(self, refused: JoinRefused) -> None:
        """Record why no id was issued, and warn when the reason changes."""
        before = self.temporary
        self.temporary = (
            "the bootstrap server is checking which ids are in use "
            "(--first skips this for a new domain)"
            if refused.recovering
            else f"the domain is full: all {refused.limit} ids are in use"
        )
        if self.temporary != before:
            text = "%s is waiting for an id in domain %r: %s; retrying in %.1f s"
            _LOG.warning(text, self._name, self._domain, self.temporary, refused.retry_ms / 1_000)

    def error(self) -> JoinRefusedError | None:
        """Return an error if our address is in use, or if every contact has refused us."""
        problem = f"{self._name!r} cannot join domain {self._domain!r}"
        for contact, refusal in self._final.items():
            if refusal.reason is Reason.IN_USE:
                return AddressInUseError(f"{problem} through {contact}: {refusal}")
            if self._final.keys() == set(self.contacts):
                return JoinRefusedError(f"{problem} through {contact}: {refusal}")
        return None
