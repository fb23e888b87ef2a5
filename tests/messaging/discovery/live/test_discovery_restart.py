"""Real processes that are killed: by `benchmarks/discovery_restart.py`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from polling import DEADLINE_S

from orderwire.base import NS_PER_S
from orderwire.messaging.discovery.domain_settings import LIVE_SETTINGS

pytestmark = pytest.mark.network

SCRIPT = Path(__file__).parents[4] / "benchmarks/discovery_restart.py"
FAILURE_TIMEOUT_S = LIVE_SETTINGS.fail_ns / NS_PER_S


def test_a_restarted_process_is_known_at_once_and_a_dead_one_missed_in_time() -> None:
    """A kill is seen by the broken connection, a silent end by the lack of evidence."""
    line = [sys.executable, str(SCRIPT), "--quick", "--json"]
    done = subprocess.run(line, capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)["ours"]
    for detected in ("gone", "unread_stopped", "gone_stopped"):
        assert found[detected]["max_s"] > FAILURE_TIMEOUT_S / 2, (detected, found)
        for immediate in ("known", "read_again", "unread"):
            assert found[immediate]["max_s"] < found[detected]["max_s"] / 2, (immediate, found)
