"""The total-order protocols for a 1C channel by name, with their guarantees."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from orderwire.base import Effects, Instant, LocalProtocolError, ProcessId
from orderwire.messaging.causal.core.pdu import Multicast
from orderwire.messaging.total.core.pdu import ChangeView
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire_lab.baselines.total.delta4_xamp import Delta4Xamp
from orderwire_lab.baselines.total.fixed_sequencer import FixedSequencer
from orderwire_lab.baselines.total.skeen_agreement import SkeenAgreement
from orderwire_lab.baselines.total.source_sp import SourceSP
from orderwire_lab.baselines.total.st_csn import StCsn
from orderwire_lab.baselines.total.st_go_back import StGoBack
from orderwire_lab.baselines.total.total_to import TotalTO
from orderwire_lab.baselines.total.totem_ring import TotemRing


class TotalOrder(Protocol):
    """A total-order protocol core. A runtime needs only the last five methods."""

    @property
    def view(self) -> ChangeView:
        """The installed view."""
        ...

    @property
    def is_recovering(self) -> bool:
        """Whether this member has paused for a recovery or a view change."""
        ...

    @property
    def buffers_used(self) -> int:
        """The number of message buffers in use."""
        ...

    def waiting(self) -> Iterable[tuple[int, int]]:
        """Yield (source, number) of each received message that is not yet delivered."""
        ...

    def submit(self, command: Multicast | ChangeView, now: Instant) -> Effects:
        """Send a message, or change the view."""
        ...

    def receive(self, source: ProcessId, pdu: Any, now: Instant) -> Effects:
        """Handle a PDU."""
        ...

    def turn(self, now: Instant) -> Effects:
        """Return the PDUs to send now that the channel is free."""
        ...

    def wake(self, now: Instant) -> Effects:
        """Act on deadlines."""
        ...

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        ...


@dataclass(frozen=True, kw_only=True)
class Promises:
    """A protocol's guarantees, besides FIFO order per source and delivery only to destinations."""

    one_order: bool = True
    """All members' delivery sequences are consistent with a single total order."""
    atomic: bool = True
    """When a message is delivered, every destination has it."""
    uniform: bool = True
    """Order and all-or-nothing delivery also cover deliveries by a member that later crashed."""
    bounded: bool = True
    """Buffer use stays within the configured limit."""
    in_its_view: bool = True
    """A message is delivered in the view in which it was sent, before the next view is reported."""
    rests: bool = True
    """An idle group sends no PDUs."""


@dataclass(frozen=True)
class TotalAlgorithm:
    """One entry of the catalog."""

    name: str
    create: Callable[..., TotalOrder]
    """`create(me, settings, joining=…)`."""
    promises: Promises = Promises()


_FLUSHED = Promises(atomic=False, uniform=False, bounded=False, in_its_view=False)

# Each comment gives the transmissions for one message to d destinations on an idle channel.
_ENTRIES = (
    # Total order for any destination set, without a leader: 1 + d (preack), 1 + 2d (ack), fewer
    # under load. [S003]
    TotalAlgorithm("tachikawa-st", TachikawaST),
    # The same, but every message goes to all members, which filter on delivery: as with d = n.
    TotalAlgorithm("total-to", TotalTO),
    # FIFO order per source only, so recovery neither pauses nor sorts: as ST. [S003]
    TotalAlgorithm("source-sp", SourceSP, Promises(one_order=False, in_its_view=False)),
    # ST that retransmits everything after the failure line: as ST. [S003]
    TotalAlgorithm("st-go-back", StGoBack, Promises(in_its_view=False)),
    # ST with channel sequence numbers, so recovery neither pauses nor sorts: as ST. [S003]
    TotalAlgorithm("st-csn", StCsn),
    # Senders pass messages to a sequencer, which numbers and broadcasts them: 2. [K91]
    TotalAlgorithm("sequencer-pb", FixedSequencer, _FLUSHED),
    # Senders broadcast, one member broadcasts the numbers: 2, fewer under load.  [K91]
    TotalAlgorithm("sequencer-bb", partial(FixedSequencer, sends_to_all=True), _FLUSHED),
    # PB, with a message stored by r other members (here all) before it is delivered: 3 + r, fewer
    # under load. [K91]
    TotalAlgorithm(
        "sequencer-pb-resilient",
        partial(FixedSequencer, resilience=1 << 12),
        Promises(bounded=False, in_its_view=False),
    ),
    # Ordered by the highest timestamp that the destinations propose: 2 + d. [B87]
    TotalAlgorithm(
        "skeen", SkeenAgreement, Promises(uniform=False, bounded=False, in_its_view=False)
    ),
    # Ordered by the channel position of the frame that all destinations acknowledged: 2 + d. [R92]
    TotalAlgorithm("xamp", Delta4Xamp, Promises(bounded=False, in_its_view=False)),
    # The token holder numbers and sends; delivery is in sequence: 1 + token hops. [A95T]
    TotalAlgorithm("totem-agreed", TotemRing, replace(_FLUSHED, rests=False)),
    # The same, delivered when the token has shown that all have it.  [A95T]
    TotalAlgorithm(
        "totem-safe",
        partial(TotemRing, is_safe=True),
        Promises(bounded=False, rests=False, in_its_view=False),
    ),
)
ALGORITHMS: Mapping[str, TotalAlgorithm] = {entry.name: entry for entry in _ENTRIES}


def algorithm(name: str) -> TotalAlgorithm:
    """Return the catalog's entry of this name.  Raises LocalProtocolError if there is none."""
    try:
        return ALGORITHMS[name]
    except KeyError:
        raise LocalProtocolError(
            f"unknown total-order protocol {name!r}; expected one of {', '.join(ALGORITHMS)}"
        ) from None
