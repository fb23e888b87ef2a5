"""`orderwire bridge ros2` and `orderwire bridge dds`."""

import contextlib
import ctypes
import gc
import math
from pathlib import Path

import click

from orderwire.cli.bridge.config import BridgeCommand
from orderwire.cli.bridge.flow import BridgeFlow, carries_topics
from orderwire.cli.bridge.running import run_bridge
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.shell.names import reader_pattern
from orderwire.recorder.dds.adapter import DdsAdapter

MAX_AGE_MS = 1_000
_YOUNG_OBJECTS = 30_000
"""More than a batch of samples allocates, so that the garbage collector does not scan each one."""
_M_ARENA_MAX = -8
_COMMON_HELP = """Payloads stay CDR and get the schema of their type. Incoming topics are merged by
source timestamp. Runs until Ctrl-C, and exits with status 1 if it dropped samples."""


def _share_one_heap() -> None:
    """Keep glibc from giving new threads heaps of their own, which each keep their peak size.

    Every change of the network replaces the threads of Cyclone and of the Kafka client.
    """
    with contextlib.suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def _command(name: str, summary: str, example: str) -> click.Command:
    ros = name == "ros2"
    default_domain = "$ROS_DOMAIN_ID, or 0" if ros else "0"

    @click.command(
        name,
        cls=BridgeCommand,
        topic_signs="" if ros else "=<>",
        help=f"{summary}\n\n{_COMMON_HELP}",
        epilog=f"Example:  orderwire bridge {name} {example}",
    )
    @carries_topics
    @click.option(
        "--dds-domain",
        type=click.IntRange(0, 232),
        default=0,
        show_default=False,
        envvar="ROS_DOMAIN_ID" if ros else None,
        help=f"DDS domain id. Default: {default_domain}.",
    )
    @click.option(
        "--types",
        multiple=True,
        type=click.Path(exists=True, path_type=Path),
        help="A .msg, .srv, .action or .idl file, or a folder of them, for types that are not "
        "ROS 2's standard messages and that no node describes. Repeatable.",
    )
    @click.option(
        "--merge-ms",
        type=click.FloatRange(0, 60_000),
        default=20.0,
        help="How long a sample waits for those with an earlier source timestamp.",
    )
    @click.option(
        "--max-age-ms",
        type=click.IntRange(0, 86_400_000),
        help="Drop --out samples that are older than this, so that the robot gets no backlog of "
        f"commands after a stall. 0 is no limit. Default: {MAX_AGE_MS}, or 0 with --position.",
    )
    @click.option(
        "--origin",
        metavar="NAME",
        help="Name of the robot or plant, so that --position sends it nothing that was logged from "
        "it. Give all its bridges the same one. Default: derived from the host and --position.",
    )
    @joins_group(None)
    def command(
        joining: Joining,
        flow: BridgeFlow,
        dds_domain: int,
        types: tuple[Path, ...],
        merge_ms: float,
        origin: str | None = None,
        max_age_ms: int | None = None,
    ) -> None:
        if math.isnan(merge_ms):
            raise click.BadParameter("nan is not a number", param_hint="--merge-ms")
        if max_age_ms is None:
            max_age_ms = 0 if flow.position else MAX_AGE_MS
        elif not flow.patterns_out:
            raise click.UsageError("--max-age-ms has no effect without --out")

        def translate(text: str) -> str:
            return reader_pattern(text.removeprefix("/") if ros else text)

        def create() -> DdsAdapter:
            selections = flow.selections(translate)
            return DdsAdapter(
                *selections,
                domain_id=dds_domain,
                ros=ros,
                types=types,
                merge_s=merge_ms / 1_000,
                from_log=bool(flow.position),
                position=flow.position,
                origin=origin,
                max_age_s=max_age_ms / 1_000 or None,
            )

        gc.set_threshold(_YOUNG_OBJECTS)
        _share_one_heap()
        run_bridge(joining, flow.with_kept_patterns(translate), create)

    return command


ros2 = _command(
    "ros2",
    "Exchange topics with ROS 2, in which imu/data is /imu/data. Needs no ROS installation.",
    "--in '/imu/**' --out /cmd_vel",
)
dds = _command("dds", "Exchange topics with a DDS domain, under their DDS names.", "--in '**'")
