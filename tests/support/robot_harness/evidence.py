"""What happened on the reference robot's day. Times are nanoseconds since 1970."""

import msgspec


class Probe(msgspec.Struct):
    """A response of the bridge's /readyz."""

    time_ns: int
    status: int
    text: str


class SavedWindow(msgspec.Struct):
    """`NAME.mcap`, at whose start the late subscribers of `journal/NAME.*.late` joined."""

    name: str
    start_ns: int
    end_ns: int
    summary: dict = {}
    """The output of `record --json`."""


class Day(msgspec.Struct):
    outages: list[tuple[int, int]] = []
    """The times without an address, of which the first is that of the first boot."""
    offline_probe: Probe | None = None
    """From the first boot, before it had a network."""
    filming: tuple[int, int] = (0, 0)
    """The time in which 1080p frames met default socket buffers. An operator has fetched it."""
    reboot: tuple[int, int] = (0, 0)
    kills_ns: list[int] = []
    probes: list[Probe] = []
    """From the drive, and one from the end of the day."""
    windows: list[SavedWindow] = []
    triggers: int = 0
    """The bridge's own count."""
    link_bytes: int = 0
    """The IP packets between the bridge and the broker, from the start of the drive."""
    link_messages: int = 0
    """The messages of that time, without those of kept topics."""
    account: dict = {}
    """The output of `lake gaps --json`."""
    failed_processes: list[str] = []
    bridge_statuses: list[int] = []
    bridge_logs: list[str] = []
    ingest_log: str = ""


def read_day(folder):
    return msgspec.json.decode((folder / "day.json").read_bytes(), type=Day)
