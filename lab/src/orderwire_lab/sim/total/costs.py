"""What total order costs on a shared channel: transmissions and slots, by protocol and load.

A slot is the transmission time of one PDU, whether unicast or broadcast. Each message has a random
source and d random destinations. Messages are submitted every `gap_slots` on average, or all at
once to saturate the channel.
"""

from collections.abc import Mapping
from functools import partial
from statistics import fmean

import msgspec

from orderwire.base import Destinations, ProcessId, destinations
from orderwire.base.chance import stream
from orderwire.messaging.total.core.pdu import Nak, Rst, RstAck, RstPak, Rtx
from orderwire.messaging.total.core.settings import Delivery, TotalSettings
from orderwire_lab.baselines.total.catalog import TotalAlgorithm
from orderwire_lab.baselines.total.csn_pdu import Blank, NamedMessages
from orderwire_lab.sim.total.run import SLOT_NS, Plan, run
from orderwire_lab.sim.total.serial_channel import ChannelSettings

SPARED: tuple[type, ...] = (Rst, RstPak, RstAck, Rtx, Nak, Blank, NamedMessages)
"""ST's control PDUs: the cost model's losses hit DATA and NULL only."""
LAG_NS = SLOT_NS
"""The maximum delay from transmission to reception; the mean is half of it."""


class Load(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The workload, channel and protocol settings of one measurement."""

    members: int = 10
    destinations: int = 5
    messages: int = 200
    gap_slots: float | None = None
    """Mean of the exponential time between messages; None submits them all at once."""
    loss: float = 0.0
    """f: the probability that a receiver misses a PDU."""
    spares_control: bool = True
    """Whether loss affects only messages and NULLs, and not ST's control PDUs."""
    control_slots: int = 200
    """The retransmission interval of control PDUs and NAKs."""
    ack_slots: int = 10
    """T_ack: the acknowledgement delay."""
    delivery: Delivery = Delivery.PREACK
    window: int = 8
    seed: int = 1


class CostRow(msgspec.Struct, frozen=True, kw_only=True):
    """One point of a figure."""

    protocol: str
    load: Load
    transmissions: float
    """PDUs of all kinds per message."""
    latency_slots: float
    """Mean time from the request to a delivery."""
    recoveries: int
    repeated: float
    """Retransmissions per message."""
    behind: float
    """Messages after a failure line, per member and message. ST sorts them; go-back drops them."""
    control: float
    """RST, RST_PAK and RST_ACK PDUs per recovery; 0 without a recovery."""
    mending: float
    """Payload-free repair PDUs per message: RST, RST_PAK, RST_ACK, NAK, and ST-CSN's own."""
    pause_slots: float
    """Mean time from a recovery's first control PDU to the end of its last."""
    slots: float
    """Time until the last delivery, divided by the number of messages."""


def measure(entry: TotalAlgorithm, load: Load) -> CostRow:
    """Run one protocol under one load. Raises ValueError if it violates a guarantee."""
    # Without loss, heartbeats would only distort the cost per message.
    heartbeat_ns = SLOT_NS * (8 * load.ack_slots if load.loss else 10_000)
    settings = TotalSettings(
        members=load.members,
        delivery=load.delivery,
        window=load.window,
        ack_delay_ns=load.ack_slots * SLOT_NS,
        heartbeat_ns=heartbeat_ns,
        heartbeat_max_ns=10 * heartbeat_ns,
        control_ns=load.control_slots * SLOT_NS,
        nak_ns=load.control_slots * SLOT_NS,
        guard_ns=20 * SLOT_NS,
    )
    plan = Plan(
        settings=settings,
        channel=ChannelSettings(
            slot_ns=SLOT_NS,
            loss=load.loss,
            spared=SPARED if load.spares_control else (),
            lag_ns=LAG_NS,
        ),
        messages=_messages(load),
    )
    create = entry.create
    if entry.name.startswith("totem"):
        create = partial(create, hold_ns=0)
    outcome = run(plan, load.seed, create, promises=entry.promises)
    if outcome.violations:
        raise ValueError(f"{entry.name} under {load}: {outcome.violations[0]}")
    return CostRow(
        protocol=entry.name,
        load=load,
        transmissions=outcome.put_by_last / load.messages,
        latency_slots=fmean(outcome.latencies_ns) / SLOT_NS,
        recoveries=outcome.recoveries,
        repeated=outcome.again / load.messages,
        behind=outcome.behind / load.messages / load.members,
        control=outcome.control / max(1, outcome.recoveries),
        mending=(outcome.control + outcome.asked) / load.messages,
        pause_slots=outcome.paused_ns / SLOT_NS / max(1, outcome.recoveries),
        slots=outcome.last_ns / SLOT_NS / load.messages,
    )


def table(entries: Mapping[str, TotalAlgorithm], loads: tuple[Load, ...]) -> list[CostRow]:
    """Return one row for every protocol and load."""
    return [measure(entry, load) for entry in entries.values() for load in loads]


def _messages(load: Load) -> tuple[tuple[int, ProcessId, Destinations], ...]:
    chance = stream(load.seed, "load")
    when = 0.0
    found = []
    for _ in range(load.messages):
        if load.gap_slots is not None:
            when += chance.expovariate(1.0) * load.gap_slots * SLOT_NS
        source = ProcessId(chance.randrange(load.members))
        mask = destinations(chance.sample(range(load.members), load.destinations))
        found.append((int(when), source, mask))
    return tuple(found)
