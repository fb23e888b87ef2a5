"""The gaps in the numbers of an edge node, from the bridge's headers.

The bridge marks a message that skips numbers, in whichever of the node's topics it is. A skipped
message may still arrive, so a mark shows a gap only if no late messages fill it. After the numbers
254, 1, 255, the mark on 1 has skipped two, of which 0 is lost and may have been an NBIRTH.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from operator import attrgetter

from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.pipeline.decoding.formats.sparkplug.births import (
    UNCOUNTED,
    BirthHistory,
    NodeEvent,
    SeqGap,
    event_at,
    origin_of,
)
from orderwire.pipeline.decoding.formats.sparkplug.order import WINDOW_NS
from orderwire.pipeline.decoding.formats.sparkplug.payloads import parse
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.records.bridged import Headers
from orderwire.records.records import SPARKPLUG_SEQ_HEADER
from orderwire.records.sparkplug import (
    MODULUS,
    ORDER_HEADER,
    REORDER_S,
    SKIPPED_HEADER,
    SparkplugOrder,
)

Histories = Mapping[str, BirthHistory]
"""By the names of their topics."""
_LATE = (SparkplugOrder.LATE, SparkplugOrder.OLD)
_LATE_HEADERS = tuple(each.encode() for each in _LATE)
_AT = attrgetter("at")


def data_event(
    history: BirthHistory, value: bytes, headers: Headers, timestamp_ms: int
) -> NodeEvent | None:
    """Follow a topic of data. Return the event of a message that skips numbers, or is late."""
    previous = history.last_seq
    if (number := (headers.get(SPARKPLUG_SEQ_HEADER) or b"")[:3]).isdigit():
        history.last_seq = int(number)
    if SKIPPED_HEADER not in headers and headers.get(ORDER_HEADER) not in _LATE_HEADERS:
        return None
    try:
        event = event_at(parse(value)[0], headers, timestamp_ms)
    except UndecodableError:
        return None
    if event.skipped == UNCOUNTED and previous is not None and event.seq is not None:
        # A bridge that was killed has forgotten the last number, but the log has not.
        return replace(event, skipped=(event.seq - previous - 1) % MODULUS)
    return event


def by_node(histories: Histories) -> dict[str, dict[str, BirthHistory]]:
    """Group histories by their nodes, each of which has the name of its topic of NBIRTH."""
    nodes: dict[str, dict[str, BirthHistory]] = defaultdict(dict)
    for name, history in histories.items():
        if origin := origin_of(name):
            nodes[origin.sibling("NBIRTH")][name] = history
    return nodes


def gaps_of(node: str, histories: Histories) -> list[SeqGap]:
    """Return a node's gaps in order, given its histories."""
    births = histories.get(node) or BirthHistory()
    gaps = []
    for mark, late in _marks(node, histories):
        arrived = bisect_right(births.events, mark.at, key=_AT)
        if not arrived or births.count_before(mark) > arrived:  # it has overtaken its NBIRTH
            continue
        birth = births.events[arrived - 1]
        if mark.skipped == UNCOUNTED or mark.seq is None:
            gaps.append(SeqGap(mark.at, not birth.is_retained))  # a server retains the last one
            continue
        skipped = {(mark.seq - count) % MODULUS for count in range(1, mark.skipped + 1)}
        if lost := skipped - {each.seq for each in late}:
            # If a node does not start at 0, its next NBIRTH may have any number.
            gaps.append(SeqGap(mark.at, 0 in lost or bool(birth.seq)))
    return gaps


def forget_settled(node: str, histories: Histories) -> None:
    """Remove the older events of a node's data that show no gap. A cluster causes many."""
    data = [each for name, each in histories.items() if is_data(name) and each.events]
    if not data:
        return
    recent_ns = max(each.events[-1].at[0] for each in data) - WINDOW_NS
    gaps = {each.at for each in gaps_of(node, histories)}
    settled = {event for each in data for event in each.events if event.at[0] < recent_ns}
    for mark, late in _marks(node, histories):
        if mark.at in gaps or mark not in settled:
            settled -= {mark, *late}
    for each in data:
        each.events = [event for event in each.events if event not in settled]


def is_data(topic: str) -> bool:
    """Return whether a topic has a node's or a device's data."""
    origin = origin_of(topic)
    return origin is not None and origin.message_type.endswith("DATA")


def _marks(node: str, histories: Histories) -> Iterator[tuple[NodeEvent, list[NodeEvent]]]:
    """Yield each message that has skipped numbers, with the late ones that followed it in time."""
    events = [event for name, each in histories.items() if name != node for event in each.events]
    late = sorted((each for each in events if each.order in _LATE), key=_AT)
    for mark in sorted((each for each in events if each.skipped), key=_AT):
        until = (mark.at[0] + int(REORDER_S * NS_PER_S) + 1,)
        yield mark, late[bisect_right(late, mark.at, key=_AT) : bisect_right(late, until, key=_AT)]
