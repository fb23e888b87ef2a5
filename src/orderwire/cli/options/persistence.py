"""Options of the commands that write persistent topics."""

from pathlib import Path

import click

from orderwire.cli.options.declaring import Decorator, combined
from orderwire.records.durability import (
    MODES,
    PARTITIONS_MAX,
    RECORD_BYTES_LIMIT,
    SPOOL_BYTES_DEFAULT,
    SPOOL_SYNC_MS_DEFAULT,
    SPOOL_SYNC_MS_MAX,
    SPOOL_SYNC_MS_MIN,
    Persistent,
)

BRIDGE_RECORD_MIB = 32
"""Holds a raw 4K camera frame."""


spreads_topics = combined(
    click.option(
        "--partitions",
        type=click.IntRange(1, PARTITIONS_MAX),
        help="Spread a persistent topic by key over at least this many partitions. Default: "
        "append to partition 0.",
    ),
    click.option(
        "--log-mode",
        type=click.Choice(MODES),
        help="Replication mode of a persistent topic that has to be created.",
    ),
    click.option(
        "--record-mib",
        type=click.IntRange(1, RECORD_BYTES_LIMIT >> 20),
        help="Largest record of a persistent topic, in MiB. An existing topic's max.message.bytes "
        f"also applies. Default: 1, or {BRIDGE_RECORD_MIB} for a bridge.",
    ),
)
"""Add `--partitions`, `--log-mode` and `--record-mib`."""


def spools(default: str) -> Decorator:
    """Add the spool's options to `Joining`. `default` describes the default of `--spool`."""
    directory = click.option(
        "--spool",
        type=click.Path(file_okay=False, path_type=Path),
        metavar="DIR",
        help="Keep persistent samples here until the log has them, and upload those that an "
        f"earlier run has left. Default: {default}.",
    )
    limit = click.option(
        "--spool-mib",
        type=click.IntRange(1),
        help=f"Size limit of the spool, in MiB. Default: {SPOOL_BYTES_DEFAULT >> 20}.",
    )
    interval = click.option(
        "--spool-sync-ms",
        type=click.IntRange(SPOOL_SYNC_MS_MIN, SPOOL_SYNC_MS_MAX),
        help="Interval between the spool's writes to disk. A longer one wears flash less, and a "
        f"power cut costs that much more. Default: {SPOOL_SYNC_MS_DEFAULT}.",
    )
    return combined(directory, limit, interval)


def persistent_from_options(
    durability: str | None,
    partitions: int | None,
    log_mode: str | None,
    record_mib: int | None,
    default_mib: int = 1,
) -> Persistent:
    """Return the settings for `--durability persistent`. Raises `click.UsageError`."""
    require_persistent(durability, partitions=partitions, log_mode=log_mode, record_mib=record_mib)
    size = (record_mib or default_mib) << 20
    return Persistent(partitions=partitions, mode=log_mode, record_bytes_max=size)


def require_persistent(durability: str | None, **given: object) -> None:
    """Raise `click.UsageError` if one of these options is given without a persistent topic."""
    for name, value in given.items():
        if value and durability != "persistent":
            raise click.UsageError(
                f"--{name.replace('_', '-')} has no effect without --durability persistent"
            )
