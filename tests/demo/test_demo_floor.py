"""The demo's part on its order book: the JSON without logs, the page with their figure."""

from pathlib import Path

import msgspec
import pytest
from web_harness.report_tables import tables_of

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.pages.html import write_report
from orderwire.audit.report import RunReport
from orderwire.base import ms
from orderwire.demo.floor import (
    FoundFloor,
    FoundTrader,
    floor_holds,
    floor_sections,
    floor_told,
)
from orderwire.demo.settings import INSTRUMENTS, PriceUpdate
from orderwire_lab.generators.group_synthetic import GroupTraceSettings, synthetic_group


def found() -> FoundFloor:
    log = [PriceUpdate(ms(20 * at), INSTRUMENTS[at % 2], "Mill", at) for at in range(100)]
    logs = {"Mill": log, "Say": log[::2]}
    digests = {"Mill": dict.fromkeys(INSTRUMENTS[:2], "d1"), "Say": {INSTRUMENTS[0]: "d1"}}
    reads = {"Mill": "book/eu/*", "Say": "book/eu/gold"}
    return FoundFloor(
        traders=[
            FoundTrader(
                name=name,
                reads=reads[name],
                written=100,
                updates=len(log),
                longest_pause_ms=20.0,
                stands={},
                digests=digests[name],
            )
            for name, log in logs.items()
        ],
        trace="trace",
        logs=logs,
        killed_ns=ms(1_000),
    )


def audited(swapped: int) -> RunReport:
    settings = GroupTraceSettings(messages=200, members=3, destinations=2, swapped=swapped, seed=3)
    report, _ = audit(TableSource(synthetic_group(settings)))
    return report.runs[0]


@pytest.mark.parametrize(("swapped", "verdict"), [(0, "VALID"), (40, "INVALID")])
def test_the_page_has_the_books_figure_and_spark_s_verdicts(
    tmp_path: Path, swapped: int, verdict: str
) -> None:
    floor = found()
    told = floor_told(floor, audited(swapped))
    assert not {"logs", "killed_ns"} & told.keys()
    assert len(msgspec.json.encode(told)) < 5_000
    assert told["equal"] is False, "nobody has the instruments of the other half"
    assert not floor_holds(told)
    assert floor_holds({**told, "equal": True, "complete": True}) == (not swapped)
    page = write_report(
        tmp_path / "page.html",
        title="t",
        subtitle="",
        verdicts=[],
        sections=floor_sections(told, floor, tmp_path / "figures"),
        footer="",
    ).read_text()
    assert page.count("<svg") == 1
    assert (tmp_path / "figures" / "book.png").read_bytes()[:4] == b"\x89PNG"
    checks = {row["check"]: row["verdict"] for row in tables_of(page)["Order book checks"]}
    assert [checks[check] for check in ("T1", "T2", "T3")] == [verdict, verdict, "VALID"]
    rows = tables_of(page)["Order book in total order"]
    assert [(row["trader"], row["updates read"]) for row in rows] == [
        ("Mill", "100"),
        ("Say", "50"),
    ]
