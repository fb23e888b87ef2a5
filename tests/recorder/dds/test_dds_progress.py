"""A DDS bridge counts what its previous run has missed."""

import asyncio
import contextlib

from orderwire.recorder.dds.progress import FILE, WriterProgress
from orderwire.recorder.report import Report

SAVED = '{"version":1,"stopped":%s,"dropped":3,"writers":{"a":["rt/a",10],"b":["rt/b",5]}}'


def start(folder, selected=("rt/a", "rt/b")):
    progress = WriterProgress(report := Report())
    progress.open(folder, selected.__contains__)
    return progress, report


def test_a_stopped_run_is_continued_exactly(tmp_path):
    (tmp_path / FILE).write_text(SAVED % "true")
    progress, report = start(tmp_path)
    for _ in range(2):  # joining again
        progress.first_sample("a", 15, has_history=False)
        progress.first_sample("new", 8, has_history=False)
    progress.stop({"a": ("rt/a", 20), "b": ("rt/b", 0)})
    assert report.summary().endswith("7 earlier in, 4 dropped in (restart)")

    progress, report = start(tmp_path)
    progress.first_sample("a", 21, has_history=False)
    progress.first_sample("b", 2, has_history=True)
    assert not report.has_loss


def test_a_single_sample_that_was_published_during_the_stop_is_reported(tmp_path):
    (tmp_path / FILE).write_text(SAVED % "true")
    progress, report = start(tmp_path)
    progress.first_sample("a", 12, has_history=False)
    assert report.dropped == {("in", "restart"): 1}


def test_a_killed_run_leaves_its_drops_and_a_gap_for_writers_that_have_left(tmp_path):
    (tmp_path / FILE).write_text(SAVED % "false")
    progress, report = start(tmp_path)
    progress.first_sample("a", 11, has_history=False)
    progress.stop({"a": ("rt/a", 11)})
    assert report.summary().endswith("3 dropped in (before_kill), 1 gaps of unknown size")

    (tmp_path / FILE).write_text(SAVED % "false")
    progress, report = start(tmp_path, selected=())
    progress.stop({})
    assert "gaps" not in report.summary()

    (tmp_path / FILE).write_text("")
    assert start(tmp_path)[1].has_loss


def test_only_stored_samples_are_saved(tmp_path):
    progress, _ = start(tmp_path)
    released = [5, 9]

    async def flush():
        if not released:
            raise asyncio.CancelledError  # a kill, before sample 9 is stored

    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(progress.keep_saving(lambda: {"a": ("rt/a", released.pop(0))}, flush))
    progress, report = start(tmp_path)
    progress.first_sample("a", 12, has_history=False)
    assert report.dropped == {("in", "restart"): 6}


def test_a_changed_digit_is_a_gap_and_not_a_wrong_count(tmp_path):
    start(tmp_path)[0].stop({"a": ("rt/a", 30)})
    (tmp_path / FILE).write_text((tmp_path / FILE).read_text().replace("30]", "10]"))
    progress, report = start(tmp_path)
    progress.first_sample("a", 31, has_history=False)
    assert report.summary() == "0 forwarded in, 0 forwarded out, 1 gaps of unknown size"
