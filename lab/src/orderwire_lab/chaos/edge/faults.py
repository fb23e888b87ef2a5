"""The faults of a round. They overlap, except those of one link or of one site's processes."""

import asyncio
import signal
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from orderwire.base import stream
from orderwire_lab.chaos.edge import incident_faults, robot_faults, window_faults
from orderwire_lab.chaos.edge.clock_faults import ClockFaultPlan
from orderwire_lab.chaos.edge.damage import corrupt
from orderwire_lab.chaos.edge.deployment import INGEST_S, EdgeDeployment
from orderwire_lab.chaos.edge.plan import (
    ADDRESS_FAULTS,
    LINK_FAULTS,
    MEASURING_FAULTS,
    MQTT_STOP_FAULTS,
    NEIGHBOUR,
    PLANT,
    REFUSED,
    VIEWER_FAULTS,
)
from orderwire_lab.chaos.edge.silent_faults import RemovalFault, delete_spool
from orderwire_lab.chaos.edge.sites import LONG_CUT_S, NOTICE_S, Sites, StuckError
from orderwire_lab.chaos.edge.viewer_faults import slow_viewer
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.rounds import Fault, weighted
from orderwire_lab.chaos.waiting import until

_UPLOADS = {(250, 300_000): 4, (1_000, 1_500_000): 3, (4_000, 6_000_000): 2, (250, 2_200_000): 1}
"""Weights of an uplink's kbit/s with a sample's bytes. The last outlasts a Kafka request's 60 s."""
_STALL_MIN_S = 4.0
_MQTT_STOP_MIN_S = 5.0
_SENDING_IN_STOP = {"mqtt-expiry": "expiring", "mqtt-trusted": "qos0"}
_SERVER_DOWN_MIN_S = 3.0
_RESUMED_S = 5.0
"""A gap that stays open for this long after a reconnection exceeds the checker's margin."""
_FLEET_SAMPLES = 10
_FLEET_SAMPLE_BYTES = 500_000
_USES = {
    **dict.fromkeys((*LINK_FAULTS, *ADDRESS_FAULTS, "remove-records"), ("link",)),
    **dict.fromkeys(("wrong-clock", "corrupt-spool", *MEASURING_FAULTS), ("link", "processes")),
    **dict.fromkeys(("delete-spool", "new-publisher", *MQTT_STOP_FAULTS), ("link", "processes")),
    **dict.fromkeys(("lose-sessions", "small-buffers"), ("link", "processes")),
    **dict.fromkeys(("step-clock", "kill-broker", "kill-ingest"), ()),
}
"""The parts of its site that a fault needs for itself, if not just the processes."""


async def inject(
    sites: Sites, deployment: EdgeDeployment, removals: dict[str, RemovalFault]
) -> None:
    """Run the plan's faults except `delete-rows`, and end with everything running."""
    locks: defaultdict[object, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def run(fault: Fault) -> None:
        await asyncio.sleep(fault.start_s)
        async with AsyncExitStack() as held:
            for part in _USES.get(fault.kind, ("processes",)):
                await held.enter_async_context(locks[fault.member, part])
            sites.journal.record("fault", process=fault.member, fault=fault.kind)
            if fault.kind == "kill-ingest":
                deployment.restart_ingest(fault.seconds / 4)
            elif fault.kind == "kill-broker":
                await deployment.restart_broker(fault.seconds)
            elif fault.kind == "restore-log":
                await _restore_log(sites, deployment, fault)
            elif fault.kind == "remove-records":
                await removals[fault.member].remove_some()
            else:
                await _FAULTS[fault.kind](sites, fault)

    async def run_at(site: str) -> None:
        async with asyncio.TaskGroup() as group:
            for fault in sites.plan.faults:
                if fault.member == site and fault.kind != "delete-rows":
                    group.create_task(run(fault))
        if site != SERVER and not sites.plan.having("kill-broker", "restore-log"):
            await sites.command(site, "trickle")  # saves processor time while the others finish

    async with asyncio.TaskGroup() as group:
        for site in (SERVER, *sites.plan.sites):
            group.create_task(run_at(site))


async def _cut_uplink(sites: Sites, fault: Fault) -> None:
    site = fault.member
    floods = fault.kind == "full-spool"
    with sites.hosts[site].cut_off():
        began = time.monotonic()
        if floods:
            await sites.command(site, "flood")
            await sites.status(site, lambda each: "is full" in each["text"], NOTICE_S)
            await asyncio.sleep(1)
            await sites.command(site, "start")
        else:
            await asyncio.sleep(fault.seconds)
        if floods or fault.seconds > LONG_CUT_S:
            await sites.status(site, lambda each: each["status"] != 200, NOTICE_S)
            sites.journal.record("cut", process=site, began=began)


async def _slow_uplink(sites: Sites, fault: Fault) -> None:
    """Send one large sample beside topics of 1 Hz. It gets twice the time that its bytes need."""
    site = fault.member
    host = sites.hosts[fault.member]
    kilobits, size = weighted(stream(fault.seed, "uplink"), _UPLOADS)
    await sites.catch_up(site)
    await sites.command(site, "trickle")
    await sites.catch_up(site)
    with host.network.limited(host.name, kilobits):
        began = time.monotonic()
        await sites.command(site, f"send {size}")
        await sites.logs_within(site, 2 * size * 8 / (kilobits * 1_000) + 15)
        sites.journal.record("slow", process=site, began=began, kilobits=kilobits)
    await sites.command(site, "start")


async def _busy_fleet(sites: Sites, fault: Fault) -> None:
    """Restart a bridge in an outage, while the second robot fills their Kafka topic."""
    site = fault.member
    host = sites.hosts[fault.member]
    await sites.catch_up(site)
    with host.cut_off():
        await sites.forwards(site)
        async with sites.bridge_down(site, kill=stream(fault.seed, "fleet").random() < 0.5):
            for _ in range(_FLEET_SAMPLES):
                await sites.command(NEIGHBOUR, f"send {_FLEET_SAMPLE_BYTES}")
        await sites.catch_up(NEIGHBOUR)
        began = time.monotonic()
        before = host.network.transferred(host.name)
    await sites.catch_up(site)
    await sites.ready(site)
    moved = host.network.transferred(host.name) - before
    sites.journal.record("transfer", process=site, began=began, bytes=moved)


async def _corrupt_spool(sites: Sites, fault: Fault) -> None:
    """Corrupt a spool with a backlog. The device pauses, so that nothing else explains a loss."""
    site = fault.member
    host = sites.hosts[fault.member]
    rng = stream(fault.seed, "damage")

    def damage() -> None:
        if fields := corrupt(host.spool, rng):
            sites.journal.record("damage", process=site, bridge=bridge, began=began, **fields)

    bridge = rng.choice(["stopped", "killed", "killed", "running"])
    await sites.catch_up(site)
    began = time.monotonic()
    with host.cut_off():
        await asyncio.sleep(fault.seconds / 2 + 2)
        await sites.pause(site)
        if bridge == "running":
            damage()
        else:
            async with sites.bridge_down(site, kill=bridge == "killed"):
                damage()
        await sites.command(site, "start")
        await sites.forwards(site)
    await sites.catch_up(site)


async def _restart_bridge(sites: Sites, fault: Fault) -> None:
    async with sites.bridge_down(fault.member, kill=fault.kind == "kill-bridge"):
        if fault.kind == "change-patterns":
            sites.changed.add(fault.member)
        await asyncio.sleep(fault.seconds / 4)


async def _stall_bridge(sites: Sites, fault: Fault) -> None:
    await sites.suspend_bridge(fault.member, fault.seconds / 2 + _STALL_MIN_S)
    await sites.forwards(fault.member)


async def _new_publisher(sites: Sites, fault: Fault) -> None:
    await sites.catch_up(fault.member)
    await sites.command(fault.member, "advertise")
    await sites.catch_up(fault.member)


async def _restore_log(sites: Sites, deployment: EdgeDeployment, fault: Fault) -> None:
    """Go back to a backup, after the tables have got later records."""
    began = time.monotonic()
    await deployment.back_up()
    for site in sites.plan.sites:
        await sites.catch_up(site)
    now_ns = time.time_ns()

    async def has_later_rows() -> bool:
        rows = await deployment.rows()
        return any(row.stamp_ns >= now_ns for row in rows.get(sites.plan.name, ()))

    if not await until(has_later_rows, INGEST_S, pause_s=1, core_share=1):
        raise StuckError("the ingest does not continue after a backup")
    await asyncio.sleep(fault.seconds / 4)
    await deployment.restore()
    for site in sites.plan.sites:
        sites.journal.record("restored", process=site, began=began)


async def _kill_mosquitto(sites: Sites, fault: Fault) -> None:
    await sites.kill(PLANT, "mosquitto")
    await asyncio.sleep(fault.seconds / 4)
    sites.start_mosquitto()


async def _lose_sessions(sites: Sites, fault: Fault) -> None:
    """Restart Mosquitto without its sessions, while the bridge and the device keep running."""
    await sites.catch_up(PLANT)
    began = time.monotonic()
    await sites.stop_mosquitto(signal.SIGTERM)
    (sites.folder / "mosquitto.db").unlink()
    await asyncio.sleep(fault.seconds / 4 + _SERVER_DOWN_MIN_S)
    sites.start_mosquitto()
    await sites.connected(PLANT)
    sites.journal.record("sessions-lost", process=PLANT, began=began)
    await sites.save_sessions()
    await asyncio.sleep(_RESUMED_S)


async def _stop_mqtt_bridge(sites: Sites, fault: Fault) -> None:
    """Stop the plant's bridge in order, and do what makes this round's server lose messages."""
    if fault.kind == "mqtt-retained":
        await sites.command(PLANT, "as retained")
    await sites.catch_up(PLANT)
    await sites.ready(PLANT)
    async with sites.bridge_down(PLANT):
        began = time.monotonic()
        await sites.save_sessions()
        if fault.kind in ("mqtt-acl", "mqtt-per-listener", "mqtt-trusted"):
            await sites.restart_mosquitto(signal.SIGTERM)
        if style := _SENDING_IN_STOP.get(fault.kind):
            await sites.command(PLANT, f"as {style}")
        await asyncio.sleep(fault.seconds / 4 + _MQTT_STOP_MIN_S)
        if style:
            await sites.command(PLANT, "as usual")
        if fault.kind == "mqtt-unsaved":
            await sites.restart_mosquitto(signal.SIGKILL)
        sites.journal.record("mqtt-stop", process=PLANT, began=began)
    await sites.catch_up(PLANT)


async def _poison(sites: Sites, fault: Fault) -> None:
    if fault.member != PLANT:
        await sites.status(fault.member, lambda each: each["forwarded"] > 20)
        await sites.command(fault.member, "poison")
        await asyncio.sleep(1)  # a kill at once would lose the sample
        return
    # Kafka takes "_" and "." for the same character, so the log refuses that topic.
    colliding = ["_".join([*sites.plan.prefix(PLANT).split("/"), *REFUSED.split("/")])]
    await sites.servers.admin("create", colliding)
    await sites.command(PLANT, "poison")
    await asyncio.sleep(fault.seconds / 2 + 1)
    await sites.servers.admin("delete", colliding)


_FAULTS: dict[str, Callable[[Sites, Fault], Awaitable[None]]] = {
    **dict.fromkeys(LINK_FAULTS, _cut_uplink),
    **dict.fromkeys(("kill-bridge", "change-patterns", "restart-bridge"), _restart_bridge),
    **dict.fromkeys(VIEWER_FAULTS, slow_viewer),
    **dict.fromkeys(MQTT_STOP_FAULTS, _stop_mqtt_bridge),
    "stall-bridge": _stall_bridge,
    "new-publisher": _new_publisher,
    "kill-mosquitto": _kill_mosquitto,
    "poison": _poison,
    "wrong-clock": lambda sites, fault: ClockFaultPlan(sites, fault).correct(),
    "step-clock": lambda sites, fault: ClockFaultPlan(sites, fault).step(),
    "corrupt-spool": _corrupt_spool,
    "delete-spool": delete_spool,
    "slow-uplink": _slow_uplink,
    "busy-fleet": _busy_fleet,
    "lose-sessions": _lose_sessions,
    **dict.fromkeys(("lose-address", "change-address"), robot_faults.lose_address),
    "boot-offline": lambda sites, fault: sites.catch_up(fault.member),  # the round began with it
    "small-buffers": robot_faults.film,
    "respawn-driver": incident_faults.respawn_driver,
    "busy-node": incident_faults.busy_node,
    "second-failure": incident_faults.second_failure,
    "trigger": window_faults.trigger,
    "fetch": window_faults.fetch,
}
