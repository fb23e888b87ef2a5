"""The settings of maintenance, as a caller gives them and as a table remembers them."""

import math
from typing import Any

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.storage import retention
from orderwire.pipeline.storage.retention import FILE_RETENTION, LOG_RETENTION
from orderwire.pipeline.storage.snapshot import Snapshot

PROPERTY = "orderwire.maintenance"
VERSION = 1
REMEMBERED = ("retain_hours", "target_mib")
"""The settings that a table keeps in `PROPERTY`. Each is None unless the caller gives it."""
KEEP_DAYS_MAX = 100_000


class Maintenance(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How a following ingest compacts its tables and deletes their old versions.

    A table remembers its last `retain_hours` and `target_mib`, and uses them in place of None.
    """

    enabled: bool = True
    """False leaves that to `optimize` and `vacuum`."""
    retain_hours: float | None = None
    """How long a superseded version stays readable, if the table's properties do not require
    longer. By default, the table's `delta.deletedFileRetentionDuration`, or else a week."""
    override_retention: bool = False
    """Set the table's retention to `retain_hours` for all programs, even if that shortens it."""
    target_mib: int | None = None
    """Largest size of a merged file. By default, 32, or a million rows. Batches wait longer for
    larger ones."""
    keep_days: float | None = None
    """Remove the rows that are older than this many days. Tables do not remember it: by default,
    rows stay. With it, an ingest that does not follow also maintains its tables before it ends."""

    def __post_init__(self) -> None:
        """Validate the settings. Raises OptionError."""
        retention.check_hours(self.retain_hours, override=self.override_retention)
        if self.target_mib is not None and not self.target_mib >= 1:
            raise OptionError(f"target_mib={self.target_mib} must be at least 1")
        if self.keep_days is not None and not 0 < self.keep_days <= KEEP_DAYS_MAX:
            raise OptionError(
                f"keep_days={self.keep_days} must be above 0 and at most {KEEP_DAYS_MAX}"
            )
        if self.keep_days is not None and not self.enabled:
            raise OptionError("keep_days is a part of maintenance; omit it or enabled=False")


def in_effect(given: Maintenance, table: Snapshot) -> Maintenance:
    """Complete the given settings with those that the table remembers. Raises LakeError."""
    if (text := table.metadata().configuration.get(PROPERTY)) is None:
        return given
    try:
        stored = msgspec.json.decode(text, type=dict[str, Any])
        if stored.pop("version", None) != VERSION:
            raise OptionError(f"its version is not {VERSION}")
        remembered = msgspec.convert(stored, Maintenance)
    except (*UNREADABLE, OptionError) as error:
        raise LakeError(
            f"{table.root} has the property {PROPERTY}={text!r}, which cannot be read: {error}. "
            "Upgrade Orderwire if a later release wrote it, or else unset it"
        ) from None
    return msgspec.structs.replace(given, **(_chosen(remembered) | _chosen(given)))


def remembering(settings: Maintenance) -> dict[str, str]:
    """Return the table property that stores these settings, if there are any."""
    if not (chosen := _chosen(settings)):
        return {}
    return {PROPERTY: msgspec.json.encode({"version": VERSION, **chosen}).decode()}


def delta_properties(settings: Maintenance, table: Snapshot) -> dict[str, str]:
    """Return the properties that make other programs keep the versions that `settings` retain.

    Only `override_retention` shortens a retention.
    """
    wanted = retention.without_former_default(table)
    if settings.retain_hours is not None:
        seconds = math.ceil(settings.retain_hours * 3_600)
        for key in (FILE_RETENTION, LOG_RETENTION):
            if settings.override_retention or seconds > retention.table_seconds(table, key):
                wanted |= {key: f"interval {seconds} seconds", retention.MAINTAINED: "custom"}
    return wanted


def _chosen(settings: Maintenance) -> dict[str, Any]:
    return {key: value for key in REMEMBERED if (value := getattr(settings, key)) is not None}
