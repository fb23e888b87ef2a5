"""A deployment loses nothing in a year of nightly stops, a shutdown, a renewal and a restore."""

import json
import os
import signal
import sys
from contextlib import suppress

import pytest
from sweeps import swept
from year_harness.clock import simulated_environment

from orderwire.net.child_process import log_tail, reap, spawn

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(sys.platform != "linux", reason="the clock is simulated with LD_PRELOAD"),
]


@pytest.mark.needs("compiler")
@pytest.mark.parametrize(
    ("work_every", "stop_every"),
    [
        pytest.param(30, 120, id="monthly"),
        *swept([pytest.param(5, 1, id="nightly")]),
    ],
)
def test_every_sample_of_a_year_is_read_once_or_accounted_for(tmp_path, work_every, stop_every):
    environment = simulated_environment(tmp_path)
    environment["JAVA_HOME"] = str(tmp_path)  # `up` then starts no ZooKeeper
    command = [sys.executable, "-m", "year_harness", str(work_every), str(stop_every)]
    process = spawn(command, log := tmp_path / "year.log", env=environment, cwd=tmp_path)
    try:
        assert process.wait() == 0, log_tail(log)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)  # `up` stops its services
        reap(process)
    year = json.loads((tmp_path / "result.json").read_text())
    written, rolled_back = list(range(year["written"])), year["rolled_back"]
    assert (year["days"], len(rolled_back)) == (365, 20)
    assert year["read"] == [number for number in written if number not in rolled_back]
    assert (year["rows"], year["accounted_rows"]) == (written, len(written))
    # A run looks killed if its last status missed the backup, or has yet to leave the spool.
    allowed = [["unknown", "killed", *year["restore_days"]], ["unknown", "offline", 365, 365]]
    for state, reason, first_day, last_day in allowed:
        own = [gap for gap in year["gaps"] if gap[:2] == [state, reason]]
        assert len(own) <= 1
        for gap in own:
            assert first_day <= gap[2] <= (gap[3] or year["days"]) <= last_day
            year["gaps"].remove(gap)
    assert year["gaps"] == []
    assert not year["warnings"]
