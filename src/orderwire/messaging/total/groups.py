"""The two ways of being a member of a total-order group."""

from typing import TypeAlias

from orderwire.messaging.total.group import TotalGroup
from orderwire.messaging.total.hub.session import HubSession

Group: TypeAlias = TotalGroup | HubSession
"""A member of the view, or in a group with voters a client of their hubs."""
