"""The streaming checks of T1 to T5, up to the horizon.

A message is *settled* when its timestamp is one window old. A run with a slower delivery is never
VALID. The window therefore bounds the state, except for the views, which are few, and the messages
that crashed members never delivered. Both have their own limits.
"""

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import TIME_MIN
from orderwire.audit.kernels.lives import Lives
from orderwire.audit.kernels.total_columns import GROUP_KINDS
from orderwire.audit.streaming.channel import ChannelState, LiveChannel
from orderwire.audit.streaming.order import LiveOrder, OrderState
from orderwire.audit.streaming.parts import KEPT, ClosingRange
from orderwire.audit.streaming.views import LiveViews, ViewsState
from orderwire.base.tabular.arrays import integers
from orderwire.trace.events import EventKind

_MESSAGES = (EventKind.SEND.value, EventKind.DELIVER.value)


class TotalState(msgspec.Struct, kw_only=True):
    """The state between two slices, apart from the retained events."""

    order: OrderState = msgspec.field(default_factory=OrderState)
    views: ViewsState = msgspec.field(default_factory=ViewsState)
    channel: ChannelState = msgspec.field(default_factory=ChannelState)
    settled_ns: int = TIME_MIN
    slow: bool = False
    """Whether a message was sent or delivered when settled, or with a timestamp too far ahead."""


class LiveTotal:
    """Checks one totally ordered run."""

    def __init__(self) -> None:
        self.state = TotalState()
        """The state to checkpoint with `tables`."""
        self._order = LiveOrder(self.state.order)
        self._views = LiveViews(self.state.views)
        self._channel = LiveChannel(self.state.channel)

    @property
    def held(self) -> int:
        """The number of retained events, excluding START, END and INSTALL."""
        tables = (self._order.kept, self._views.open, self._channel.kept)
        return sum(table.num_rows for table in tables)

    @property
    def uncertain(self) -> bool:
        """Whether some events could not be checked."""
        overfull = self._order.state.overfull or self._views.state.overfull
        return self.state.slow or overfull or self._channel.state.slow

    def close(self, held: pa.Table, closing: ClosingRange) -> pa.Table:
        """Check the events in the range of `closing`; return the violations not yet reported."""
        wanted = pc.field("kind").isin(GROUP_KINDS)
        new = held.filter(
            wanted & (pc.field("time_ns") >= closing.low) & (pc.field("time_ns") < closing.high)
        )
        new, _ = closing.arranged(new.select(KEPT.names).cast(KEPT))
        about = new.filter(pc.field("kind").isin(_MESSAGES))
        stamp_ns, time_ns = integers(about, "stamp_ns"), integers(about, "time_ns")
        ahead = stamp_ns > time_ns + closing.window_ns
        self.state.slow |= bool(np.any((stamp_ns < self.state.settled_ns) | ahead))
        self.state.settled_ns = closing.settled_ns
        delivered = about.filter(pc.field("kind") == EventKind.DELIVER.value)
        return pa.concat_tables(
            [
                self._order.close(delivered, closing),
                self._views.close(new, closing),
                self._channel.close(new, closing),
            ]
        )

    def checked(self, deliveries: int, *, promised: bool) -> dict[str, int]:
        """Return the number of items that each check examined.

        `promised` means that the run guarantees T1, which is then reported even without views.
        """
        installs, received = self._views.state.installs, self._channel.state.received
        if not (installs or promised):
            return {}
        counts = {"T1": deliveries, "T2": deliveries, "T3": deliveries * bool(installs)}
        return counts | {"T4": installs} | ({"T5": received} if received else {})

    def departed(self, members: int, lives: Lives) -> list[int]:
        """Return the processes that are not in the last membership view."""
        return self._views.views(members, lives).departed

    def tables(self) -> dict[str, pa.Table]:
        """Return the events that are kept."""
        return {
            "total_order": self._order.kept,
            "total_marks": self._views.marks,
            "total_open": self._views.open,
            "total_channel": self._channel.kept,
        }

    def restore(self, state: TotalState, tables: dict[str, pa.Table]) -> None:
        """Restore a checkpoint, and remove this object's entries from `tables`."""
        self._order.state, self._order.kept = state.order, tables.pop("total_order")
        self._views.state, self._views.marks = state.views, tables.pop("total_marks")
        self._views.open = tables.pop("total_open")
        self._channel.state, self._channel.kept = state.channel, tables.pop("total_channel")
        self.state = state
