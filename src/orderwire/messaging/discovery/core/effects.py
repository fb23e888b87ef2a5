"""The outputs of a discovery core: messages to send, and indications for the application.

Messages are routed by listening address, because ids are reassigned.
"""

from typing import Any, TypeAlias

import msgspec

from orderwire.base import Indicate

Address: TypeAlias = str
"""A participant's listening address in the runtime's format, such as `127.0.0.1:7400`."""


class Post(msgspec.Struct, frozen=True, gc=False):
    """Send a message to an address over a reliable, ordered stream."""

    to: Address
    message: Any


DiscoveryEffects: TypeAlias = list[Post | Indicate[Any]]
"""The runtime applies these in order, before it calls `next_deadline`."""
