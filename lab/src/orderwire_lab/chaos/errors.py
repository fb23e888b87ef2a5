"""The error of a run that cannot continue."""

from orderwire.base import OrderwireError


class ChaosFailed(OrderwireError):
    """The run cannot start, or the cluster did not recover."""
