"""Status records with chosen contents."""

from orderwire.records.status.records import Page, RunHeartbeat, RunIdentity, StreamStatus


def status_records(run, time_ms, *, serial=1, state="running", kind="ros2", drops=(), **heartbeat):
    """Return the page and heartbeat of a run that began 60 s ago, and last wrote 1 s ago."""
    time_ns, written = time_ms * 10**6, heartbeat.get("written", 0)
    started_ns = time_ns - 60 * 10**9
    stream = StreamStatus(run, "t", "t", written, written, written, started_ns, time_ns - 10**9)
    page = Page(run, serial, 0, (stream,), tuple(drops), RunIdentity("bridge", kind))
    return page, RunHeartbeat(run, serial, state, started_ns, time_ns, serial, **heartbeat)
