"""A fleet's tables of one type are decoded together, but do not affect each other."""

from threading import Event

from lake_harness.robots import Robots, version

from orderwire.pipeline.decoding.rows import RowMaker

OLD, NEW = version("int32 x, string[] tags"), version("int32 x, string[] tags, bool y")


def test_tables_of_one_type_share_their_decoding_but_no_records(servers, tmp_path, monkeypatch):
    robots = Robots(servers, tmp_path)
    expected = {"a": [], "b": []}

    def log(topics, schema=OLD, **more):
        for topic in topics:
            number = sum(map(len, expected.values()))
            expected[topic].append({"x": number, "tags": [topic] * number, **more})
            robots.log("r1", schema, expected[topic][-1], topic=topic)

    pieces, sizes = RowMaker.pieces, []

    def count(maker, records):
        sizes.append(len(records))
        return pieces(maker, records)

    def continue_with(progress):
        if not sizes:
            return
        decoded.append(sizes.copy())
        sizes.clear()
        match len(decoded):
            case 1:
                log("abbab")
            case 2:
                log("ab")
                robots.log("r1", OLD, b"not CDR", topic="a")
            case 3:
                log("a")
                log("b", NEW, y=True)
            case _:
                stop.set()
        robots.flush()

    monkeypatch.setattr(RowMaker, "pieces", count)
    decoded, stop = [], Event()
    log("ab")
    rows = robots.ingest(interval_s=0.01, stop=stop, on_progress=continue_with, trim_headers=True)
    assert decoded[1] == [5]
    assert rows == {"a": 5, "a_dead_letters": 1, "b": 6}
    assert {topic: robots.rows(topic) for topic in expected} == expected
    assert "y" not in robots.lake.schema("a").names
