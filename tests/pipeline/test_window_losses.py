"""What `fleet fetch` reports as missing from a window, according to a bridge's status."""

import pytest
from msgspec.structs import replace
from web_harness.fleet import status_records

from orderwire.records.requests import UploadRequest
from orderwire.records.status.fold import StatusFold
from orderwire.records.status.gaps import window_losses
from orderwire.records.status.records import RingStatus, encode_status
from orderwire.records.status.topics import status_topic

NOW_S = 1_800_000_000
RING = RingStatus(("r1/camera",), size_bytes=0, bytes_max=1 << 20)


def restarted_bridge(first_state):
    """The first run covers the seconds from 0 to 60, and the second those from 240 to 300."""
    fold = StatusFold()
    for run, end_s, state in (1, 60, first_state), (2, 300, "running"):
        time_ms = (NOW_S + end_s) * 1_000
        page, heartbeat = status_records(run, time_ms, serial=run, state=state)
        for record in replace(page, ring=RING), heartbeat:
            fold.add(status_topic("r1"), run, time_ms, encode_status(record))
    (source,) = fold.sources()
    return source


@pytest.mark.parametrize(("state", "reason"), [("running", "killed"), ("stopped", "stopped")])
@pytest.mark.parametrize(
    ("start_s", "end_s", "is_complete"),
    [(10, 50, True), (50, 70, False), (100, 110, False), (230, 250, False), (250, 290, True)],
)
def test_a_window_is_incomplete_if_the_bridge_was_down(state, reason, start_s, end_s, is_complete):
    request = UploadRequest(
        1, id=7, start_ns=(NOW_S + start_s) * 10**9, end_ns=(NOW_S + end_s) * 10**9
    )
    losses = [(gap.state, gap.reason) for gap in window_losses(restarted_bridge(state), request)]
    assert losses == ([] if is_complete else [("unknown", reason)])
