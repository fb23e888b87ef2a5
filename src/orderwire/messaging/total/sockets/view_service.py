"""What a member of a dynamic group needs from the service that decides its views."""

from collections.abc import Callable
from typing import Protocol

from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.core.view_rules import StoredView


class ViewService(Protocol):
    """One membership of a group whose `StoredView` changes only by compare-and-set.

    ZooKeeper or the group's voters keep that view. Both choose the next one with `next_view`.
    """

    view: StoredView
    """The newest view that is known here."""
    on_view: Callable[[StoredView], None]
    """Called with each new `view`."""
    on_blocked: Callable[[str], None]
    """Called with the reason when the membership has ended."""
    server_host: str
    """The host of a relay whose address is a wildcard."""
    id_kept_ns: int
    """For how long a member can stall before another may have its id."""

    async def enter(self) -> Member:
        """Ask to join, and return the member's id and incarnation."""
        ...

    def installed(self, number: int) -> None:
        """Publish that the member has installed a view."""
        ...

    def look_again(self) -> None:
        """Refresh what is known of the other members, because one does not respond."""
        ...

    def silent(self, process: int, silent_ns: int) -> None:
        """Report for how long another member has ignored requests on the channel."""
        ...

    def lacking(self) -> str:
        """Describe what the member waits for before it is in a view."""
        ...

    async def leave(self) -> None:
        """End the membership. The member must have stopped."""
        ...
