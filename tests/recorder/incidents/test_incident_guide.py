"""The incident guide leads from an alarm on a bridged robot to an MCAP file with its frames."""

import pytest
from mcap.reader import make_reader
from namespaces import network
from snippets import ROOT, Snippet, run_in_shell, snippets

from orderwire.pipeline import Lake

SLOW_LINK = """. .venv/bin/activate && PATH=$PATH:/usr/sbin &&
ip link set lo mtu 1500 &&
tc qdisc add dev lo root handle 1: htb direct_qlen 10000 &&
tc class add dev lo parent 1: classid 1:1 htb rate 2mbit &&
tc filter add dev lo parent 1: protocol ip u32 match ip dport 9092 0xffff flowid 1:1
"""


@pytest.mark.needs("root")
@pytest.mark.spark
def test_guide_prints_what_it_shows(tmp_path):
    blocks = snippets((ROOT / "docs/guides/incidents.md").read_text(encoding="utf-8"))
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    with network(1) as [host], host.entered():
        run_in_shell([Snippet("sh", "", SLOW_LINK, ""), *blocks], tmp_path)

    lake = Lake(tmp_path / "lake")
    frames = lake.read_arrow("camera.image").sort_by("_stamp_ns").to_pylist()
    assert 0 < len(frames) < lake.rows("motor.heat")
    assert 6e9 < frames[-1]["_stamp_ns"] - frames[0]["_stamp_ns"] <= 7e9
    with (tmp_path / "incident.mcap").open("rb") as file:
        messages = list(make_reader(file).iter_messages())
    saved = [it.data[-50_000:] for _, channel, it in messages if channel.topic == "/camera/image"]
    readings = [it for _, channel, it in messages if channel.topic == "/motor/heat"]
    assert len(readings) - 1 <= len(saved) <= len(readings) + 1
    images = [each["data"] for each in frames]
    assert saved == images[images.index(saved[0]) :][: len(saved)]
