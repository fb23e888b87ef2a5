"""The edge workload's faults change what their events describe."""

import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest

from orderwire_lab.chaos.edge import damage, host_clock, mosquitto

PROBE = """
import sys, time
from ctypes import CDLL
for _ in sys.stdin:
    print(time.time(), time.time_ns() / 1e9, CDLL(None).adjtimex(None), flush=True)
"""


def test_every_file_gets_every_kind_of_corruption_within_the_reported_range(tmp_path):
    samples = b"".join(b"round-1/robot odom %d ".ljust(200) % number for number in range(100))
    files, seen = {"samples": samples, "state": b"other bytes"}, set()
    for seed in range(100):
        for name, data in files.items():
            (tmp_path / name).write_bytes(data)
        event = damage.corrupt(tmp_path, Random(seed))
        before, after = files[event["file"]], (tmp_path / event["file"]).read_bytes()
        assert after != before
        assert after[: event["start"]] == before[: event["start"]]
        assert after[event["end"] :] == before[event["end"] :]
        assert len(event["places"]) == before.count(b"odom")
        assert all(before.startswith(name.encode(), at) for name, at in event["places"])
        seen.add((event["file"], event["how"]))
    assert seen == {(name, kind) for name in files for kind in damage.KINDS}


@pytest.mark.skipif(sys.platform != "linux", reason="the edge workload needs Linux")
def test_a_running_command_follows_the_steps_of_its_clock(tmp_path, monkeypatch):
    (tmp_path / "orderwire.py").write_text(PROBE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    clock = host_clock.open_clock(tmp_path / "clock")
    command = [sys.executable, "-P", "-S", host_clock.__file__, tmp_path / "clock"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as run:
        for error_s, expected_state in (-86_400, 5), (0, 0):
            clock.error_ns, clock.synchronised = error_s * 10**9, not error_s
            before = time.time()
            run.stdin.write(b"\n")
            *readings, state = map(float, run.stdout.readline().split())
            assert all(before <= each - error_s <= time.time() for each in readings)
            assert state == expected_state


def test_the_trusted_server_has_the_settings_of_the_plant_guide():
    guide = (Path(__file__).parents[3] / "docs/guides/plant.md").read_text()
    block = guide.partition('conf.d/orderwire.conf"\n')[2].partition("```")[0]
    assert set(block.splitlines()) == {f"{name} {value}" for name, value in mosquitto.GUIDE.items()}
