"""The Spark source with `decode=tags`."""

import pytest
from registry_harness.sparkplug import metric, payload

from orderwire.pipeline.decoding.formats.tags.format import Tags


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_frame_has_a_row_per_reading(site, publish, load, monkeypatch, is_shared):
    monkeypatch.setattr(Tags, "context_delay_s", 0)
    by_alias = payload(metric(None, 1, None, 5))
    messages = {
        "Living room": b'[{"k": "heat", "x": "21,5"}]',
        "spBv1.0/hall/NBIRTH/edge": payload(metric("a", 1, 3, 0)),
        "spBv1.0/hall/NDATA/edge": by_alias,
        "spBv1.0/hall/NDATA/unborn": by_alias,
    }
    for topic, value in messages.items():
        publish(f"{site}/{topic}", value, within=site if is_shared else None)
    frame = load(f"{site}/#", decode="tags", tagList="name=k,value=x", decimalComma=True)
    rows = frame.read().to_pylist()
    assert sorted((r["topic"], r["tag"], r["number"]) for r in rows if not r["_error"]) == [
        (f"{site}/Living room", "heat", 21.5),
        (f"{site}/spBv1.0/hall/NDATA/edge", "a", 0),
        (f"{site}/spBv1.0/hall/NDATA/edge", "a", 5),
    ]
    assert [row["_raw"] for row in rows if row["_error"]] == [by_alias]


def test_topics_without_sparkplug_wait_for_no_births(site, publish, load, monkeypatch):
    monkeypatch.setattr(Tags, "read_contexts", None)
    publish(f"{site}/boiler", b"70")
    assert load(f"{site}/#", decode="tags").trigger()["number"].to_pylist() == [70]
