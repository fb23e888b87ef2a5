"""Checks the options that all bridges share, runs the bridge and prints its result."""

import asyncio
import itertools
import logging
import os
from collections.abc import Callable

import click
import msgspec

from orderwire._compiled import VARIABLE as INTERPRETED_VARIABLE
from orderwire._compiled import why_interpreted
from orderwire.base.extras import optional_imports
from orderwire.base.names import overlap
from orderwire.cli.bridge.config import ANNOUNCES
from orderwire.cli.bridge.flow import DURABILITIES, BridgeFlow
from orderwire.cli.bridge.naming import default_name
from orderwire.cli.bridge.spooling import source_options, with_default_spool
from orderwire.cli.bridge.supervision import run_supervised
from orderwire.cli.options.joining import Joining, tell_drop
from orderwire.cli.options.protection import credentials
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit_json, log_to_stderr, progress
from orderwire.net.deployment import address_from_environment
from orderwire.net.monitoring.families import MetricSource
from orderwire.participant import Fifo, SelectiveTotal
from orderwire.recorder.adapter import Adapter
from orderwire.recorder.black_box import Triggers
from orderwire.recorder.bridge import Bridge, BridgeSettings
from orderwire.recorder.inbound import shared_pattern
from orderwire.recorder.report import Report
from orderwire.spool.status.run import BridgeRole

ANNOUNCE_S_MAX = 10.0
"""How long `up` waits for a bridge that is not ready, before it starts its other services."""
_READY_POLL_S = 0.05


def run_bridge(joining: Joining, flow: BridgeFlow, create: Callable[[], Adapter]) -> None:
    """Run the adapter until Ctrl-C or SIGTERM, and exit with status 1 if any message was lost.

    `flow` must be the result of `BridgeFlow.with_kept_patterns` if it keeps topics.
    """
    if (flow.durability == "persistent" or flow.position) and not _has_log(joining):
        raise click.UsageError(
            "--durability persistent and --position need a log: give --brokers, or the --address "
            "that `orderwire up` prints"
        )
    if flow.kafka_topic and isinstance(joining.chosen_order(), SelectiveTotal):
        raise click.UsageError("--kafka-topic cannot be combined with a total order")
    log_to_stderr()
    logging.getLogger("orderwire.recorder").setLevel(logging.INFO)
    if flow.has_input:
        _report_interpreted()
    kind = str(click.get_current_context().command.name)
    name = _participant_name(kind, joining, flow)
    if flow.durability == "persistent" and not (flow.no_spool or joining.spool):
        patterns = *flow.patterns_in, *flow.keeping.keep
        joining = with_default_spool(joining, [flow.prefix + each for each in patterns])
    if flow.keeping.needs_spool and joining.spool is None:
        raise click.UsageError("--keep and --upload-kbit need a spool: give --spool DIR")

    announces = click.get_current_context().meta.get(ANNOUNCES)

    async def work(stop: asyncio.Event) -> int:
        with optional_imports():
            adapter = create()
            named = msgspec.structs.replace(joining, me=name)
            bridge = Bridge(_settings(kind, named, flow, adapter), adapter, stop)
            _report_risks(bridge.report, joining, flow)
            _warn_of_download(adapter, flow)
            monitor = None
            if joining.http is not None:
                from orderwire.net.monitoring.monitor import Monitor

                monitor = Monitor(joining.http, bridge.certificates, waits=True)
                monitor.attach(MetricSource(bridge.metrics, unready=bridge.unready))
                if monitor.is_listening:
                    progress(f"serving metrics on http://{monitor.address}/metrics")
        announcing = None
        if announces:
            http = None if monitor is None else monitor.address
            announcing = asyncio.create_task(_announce(bridge, http))
        try:
            await bridge.run()
        finally:
            if announcing is not None:
                announcing.cancel()
            if monitor is not None:
                await asyncio.to_thread(monitor.close)
        progress(f"stopped: {bridge.report.summary()}")
        return EXIT_FAILED if bridge.report.has_loss else EXIT_GOOD

    run_supervised(work)


async def _announce(bridge: Bridge, http: str | None) -> None:
    """Print the line that `up` waits for, so that a message sent after its "ready" is recorded."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ANNOUNCE_S_MAX
    while (problems := bridge.unready()) and loop.time() < deadline:
        await asyncio.sleep(_READY_POLL_S)
    emit_json({"pid": os.getpid(), "http": http, "warnings": problems})


def _report_interpreted() -> None:
    """Repeat the build's warning, which pip hides, unless the user has chosen interpreted code."""
    reason = why_interpreted()
    if reason is not None and INTERPRETED_VARIABLE not in reason:
        progress(f"note: this bridge runs interpreted and needs more CPU: {reason}")


def _participant_name(kind: str, joining: Joining, flow: BridgeFlow) -> str | None:
    if joining.me or joining.members:
        return joining.me
    patterns = sorted(flow.patterns_in), sorted(flow.patterns_out)
    job = str(joining.spool) if joining.spool else patterns
    options = kind, source_options(), flow.prefix, job
    name = click.get_current_context().with_resource(default_name(options))
    secured = credentials(joining.tls_cert, joining.tls_key, joining.tls_ca, wait=True)
    return secured.identity.qualify(name) if secured else name


def _has_log(joining: Joining) -> bool:
    return bool(joining.brokers or joining.address or address_from_environment())


def _report_risks(report: Report, joining: Joining, flow: BridgeFlow) -> None:
    """Fail /readyz if the bridge keeps less than its options suggest, unless they accept that."""
    if not flow.has_input or not _has_log(joining):
        return
    if flow.durability == "persistent" and isinstance(joining.chosen_order(), SelectiveTotal):
        report.warn(
            "with a total order, a message is recorded only once the group has ordered it, so a "
            "slow member or an outage of the group stops the recording; omit --order to avoid that"
        )
    if flow.durability is None:
        report.set_problem(
            "log",
            "the --in topics are not logged: give --durability persistent to record them, or "
            "--durability source to deliver them only to live readers",
            receives=True,
        )
    elif flow.durability != "persistent":
        if joining.brokers and not flow.position:
            report.warn(
                "nothing is logged: --brokers has no effect without --durability persistent"
            )
    elif joining.spool is None and not flow.no_spool:
        report.set_problem(
            "spool",
            "the default spool is unusable, so an outage of the log can lose messages: give "
            "--spool DIR, or --no-spool to accept this",
            receives=True,
        )


def _warn_of_download(adapter: Adapter, flow: BridgeFlow) -> None:
    """Warn if --position would download the whole Kafka topic that the bridge records to.

    A reader of the log fetches every shared Kafka topic that may have one of its topics.
    """
    if not (flow.kafka_topic and flow.position):
        return
    pairs = itertools.product(adapter.topics_in.patterns, adapter.topics_out.patterns)
    for incoming, outgoing in pairs:
        if overlap(shared_pattern(incoming), outgoing):
            adapter.report.warn(
                f"--out {outgoing!r} overlaps --in {incoming!r}, so --position downloads all of "
                f"Kafka topic {flow.kafka_topic!r}, including other bridges' records; give each "
                "bridge its own --kafka-topic, or --in patterns that exclude the --out topics"
            )
            return


def _settings(kind: str, joining: Joining, flow: BridgeFlow, adapter: Adapter) -> BridgeSettings:
    prefix = flow.prefix and f"{flow.prefix}/"
    patterns = tuple(sorted(prefix + each for each in adapter.topics_in.patterns))
    keeping = flow.keeping
    role = BridgeRole(
        kind,
        flow.prefix,
        patterns,
        flow.kafka_topic or "",
        kept=tuple(prefix + each for each in keeping.keep),
        ring_bytes=keeping.ring_bytes,
        upload_bytes_per_s=keeping.upload_kbit and keeping.upload_kbit * 1_000 / 8,
    )
    triggers = tuple(prefix + each for each in keeping.trigger_topics)
    filters = tuple(each._replace(topic=prefix + each.topic) for each in keeping.filters)
    conditions = tuple(each._replace(topic=prefix + each.topic) for each in keeping.upload_when)
    is_persistent = flow.durability == "persistent"
    return BridgeSettings(
        role=role,
        triggers=Triggers(triggers, *keeping.window_ns, conditions, filters),
        order=joining.chosen_order() or Fifo(),
        durability=flow.persistent() if is_persistent else DURABILITIES.get(flow.durability or ""),
        prefix=flow.prefix,
        position=flow.position,
        create_participant=msgspec.structs.replace(joining, http=None).participant,
        on_drop=tell_drop,
    )
