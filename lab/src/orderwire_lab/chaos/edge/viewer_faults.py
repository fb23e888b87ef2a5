"""A live reader stops taking samples or is suspended, while its site overfills the send buffers."""

import asyncio
import signal
import time

import msgspec

from orderwire.base import stream
from orderwire_lab.chaos.edge.plan import TOPICS
from orderwire_lab.chaos.edge.sites import NOTICE_S, Sites
from orderwire_lab.chaos.edge.viewer import ViewerSpec
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.rounds import Fault
from orderwire_lab.chaos.servers import Process

_BULKS = 6
"""Together 43 MB. A writer buffers 16 MiB for a reader, and has up to 8 MiB in flight."""
_LOG_READER_SHARE = 0.3


async def slow_viewer(sites: Sites, fault: Fault) -> None:
    """Run a viewer from before its slow phase until it has caught up or was excluded."""
    site = fault.member
    is_frozen = fault.kind == "frozen-viewer"
    await sites.catch_up(site)
    spec, viewer = _start(sites, fault)
    assert viewer.stdin is not None
    await _wait_until_current(sites, spec)

    began = time.monotonic()
    await sites.command(site, "trickle")
    if is_frozen:
        viewer.send_signal(signal.SIGSTOP)
    else:
        viewer.stdin.write(b"hold\n")
    await asyncio.gather(_send_bulks(sites, site), asyncio.sleep(fault.seconds))
    details = {"viewer": spec.name, "reads_log": spec.reads_log, "is_frozen": is_frozen}
    sites.journal.record("slow-viewer", process=site, began=began, **details)
    viewer.send_signal(signal.SIGCONT)
    viewer.stdin.write(b"take\n")

    await sites.command(site, "start")
    await _wait_until_current(sites, spec)
    viewer.stdin.close()
    await sites.wait(lambda: viewer.poll() is not None, f"the {site}'s viewer does not close")
    await sites.catch_up(site)


def _start(sites: Sites, fault: Fault) -> tuple[ViewerSpec, Process]:
    """Start a viewer at the site, or in half of the cases with discovery, on the server."""
    site = fault.member
    rng = stream(fault.seed, "viewer")
    reads_log = rng.random() < _LOG_READER_SHARE
    host = sites.hosts[site].name
    options: dict[str, object] = {"insecure": True}
    if site in sites.plan.standalone:
        options["brokers"] = sites.servers.brokers
    else:
        options["address"] = sites.servers.address
        host = rng.choice([host, SERVER])
    name = f"{sites.plan.name}-{site}-{fault.kind}"
    spec = ViewerSpec(name, site, sites.plan.prefix(site), str(sites.folder), reads_log, options)
    return spec, sites.start_viewer(site, host, msgspec.json.encode(spec).decode())


async def _send_bulks(sites: Sites, site: str) -> None:
    """Have a site's device publish several bulks of messages.

    It waits for the log before each, so that a busy machine does not overrun the DDS history.
    """
    for _ in range(_BULKS):
        if not await sites.logs_within(site, NOTICE_S):
            return
        await sites.command(site, "bulk")
    await sites.logs_within(site, NOTICE_S)


async def _wait_until_current(sites: Sites, spec: ViewerSpec) -> None:
    """Wait until a viewer has a message of each topic that is published from now on."""
    now = time.monotonic()

    def is_current() -> bool:
        events = sites.events()
        own = [each for each in events if each.get("viewer") == spec.name]
        new = {e["id"]: e["topic"] for e in events if e["kind"] == "publish" and e["at"] > now}
        topics = {new.get(each["id"]) for each in own if each["kind"] == "viewed"}
        is_excluded = any(each["kind"] == "viewer-excluded" for each in own)
        return is_excluded or topics.issuperset(TOPICS[spec.site])

    await sites.wait(is_current, f"the {spec.site}'s viewer gets no new messages")
