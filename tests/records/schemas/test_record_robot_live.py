"""A live recording of one robot replays under that robot's topic names."""

import pytest
from polling import DEADLINE_S

from orderwire import Fifo, Topic


@pytest.mark.parametrize("suffix", ["mcap", "arrow"])
def test_only_that_robot_is_replayed(ana, start, tmp_path, suffix):
    path = tmp_path / f"robot.{suffix}"
    recording = start("record", path, "--robot=fleet/r1", "--exclude=/scan", "--count=1")
    names = "fleet/r10/tf", "fleet/r1", "fleet/r1/scan", "fleet/r1/tf"
    writers = [ana.writer(Topic(name, Fifo())) for name in names]
    writers[-1].wait_matched(1, DEADLINE_S)
    for writer in writers:
        writer.write(writer.topic.name.encode())
    assert recording.wait(DEADLINE_S) == 0
    reader = ana.reader("*", order=Fifo())
    start("replay", path)
    sample = reader.take(DEADLINE_S)
    assert (sample.topic, sample.data) == ("tf", b"fleet/r1/tf")
