"""Reads status records in tests."""

from contextlib import closing

from polling import DEADLINE_S

from orderwire.records.status.follower import StatusFollower
from orderwire_lab.chaos.waiting import attempts


def source_when(brokers, name, condition=lambda source: True, config=None):
    """Return a source once its latest status is whole and meets the condition. `None` is any."""
    with closing(StatusFollower({"bootstrap.servers": brokers, **(config or {})})) as follower:
        for _ in attempts(DEADLINE_S, 0.02):
            follower.read(DEADLINE_S)
            for source in follower.fold.sources():
                if name in (None, source.name) and source.runs[-1].is_whole and condition(source):
                    return source
        raise AssertionError(f"no such status of {name!r} in {follower.fold}")


def states(source):
    return [run.heartbeat.state for run in source.runs]


def progress(source):
    """Return each stream's last, acknowledged and held numbers."""
    return [(each.last, each.acknowledged, each.held) for each in source.streams().values()]


def drops(source):
    return [drop for run in source.runs for drop in run.drops()]
