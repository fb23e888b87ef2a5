"""Which kept intervals count as overwritten, when several runs of a bridge have listed them."""

import shutil

from msgspec.structs import replace
from spool_harness.ring import Camera, time_of
from web_harness.fleet import status_records

from orderwire.pipeline.account.kept import unrequested
from orderwire.records.status.fold import StatusFold
from orderwire.records.status.records import encode_status
from orderwire.records.status.topics import status_topic


def overwritten(*views):
    """Return what the account makes of these last views of successive runs."""
    fold = StatusFold()
    for run, view in enumerate(views, 1):
        time_ms = time_of(1_000 * run) // 10**6
        page, heartbeat = status_records(run, time_ms, serial=run, state="stopped")
        for record in replace(page, ring=view.ring, kept=tuple(view.kept)), heartbeat:
            fold.add(status_topic("r1"), run, time_ms, encode_status(record))
    (source,) = fold.sources()
    return [(each.start_ns, each.end_ns) for each in unrequested(source) if each.is_overwritten]


def two_distant_samples(directory):
    with Camera(directory) as camera:
        camera.record(1, ("r1/info",))
        camera.second = 99
        camera.record(1, ("r1/info",))
        return camera.checkpoint()


def test_a_fetched_pause_between_samples_is_not_overwritten(tmp_path):
    first = two_distant_samples(tmp_path)
    with Camera(tmp_path, second=100) as camera:
        second = camera.request(40, 50)
    assert not second.uploads
    assert overwritten(first, second) == []

    shutil.rmtree(tmp_path)
    tmp_path.mkdir()
    with Camera(tmp_path, second=200) as camera:
        camera.record(1, ("r1/info",))
        third = camera.checkpoint()
    assert overwritten(first, second, third) == [(it.start_ns, it.end_ns) for it in second.kept]


def test_a_window_after_the_last_sample_stays_requested_when_the_next_one_comes(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(1, ("r1/map",))
        camera.second = 10
        camera.request(3, 6, is_trigger=True)
        camera.record(1, ("r1/map",))
        kept = [(each.start_ns, each.end_ns) for each in camera.checkpoint().kept]
        assert kept == [(time_of(1), time_of(1)), (time_of(6) + 1, time_of(11))]
        camera.request(0, 11)
        assert camera.upload() == [1, 11]


def test_a_ring_of_an_earlier_release_vouches_for_no_time(tmp_path):
    first = two_distant_samples(tmp_path)
    second = first._replace(ring=replace(first.ring, listed_from_ns=None), kept=[])
    assert overwritten(first, second) == [(time_of(1), time_of(100))]
