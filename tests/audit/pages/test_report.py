"""The report: same bytes in every run, the right arrows, nothing unescaped."""

from pathlib import Path

import numpy as np
import pytest

from orderwire.audit.pages.figures import (
    LatencyHistogram,
    control_bytes_figure,
    delay_figure,
    member_share_figure,
)
from orderwire.audit.pages.html import Headline, Section, Table, write_report
from orderwire.audit.pages.space_time import (
    Inversion,
    MessageKey,
    causal_chain,
    clearest_inversion,
    space_time_figure,
)
from orderwire.audit.pages.style import save
from orderwire.trace.events import Event, EventKind

MS = 1_000_000


def event(process: int, kind: EventKind, at_ms: int, source: int, number: int) -> Event:
    return Event(
        run_id="r",
        process=process,
        position=at_ms,
        kind=kind,
        time_ns=at_ms * MS,
        clock_ns=at_ms * MS,
        source=source,
        number=number,
    )


QUESTION, ANSWER = MessageKey(0, 0), MessageKey(1, 0)
EVENTS = [
    event(0, EventKind.SEND, 0, 0, 0),
    event(1, EventKind.DELIVER, 10, 0, 0),
    event(1, EventKind.SEND, 12, 1, 0),
    event(2, EventKind.DELIVER, 20, 1, 0),
    event(2, EventKind.DELIVER, 40, 0, 0),
]


def test_chain_goes_from_the_overtaken_message_to_its_witness() -> None:
    assert causal_chain(EVENTS, QUESTION, ANSWER) == [QUESTION, ANSWER]
    assert causal_chain(EVENTS, ANSWER, QUESTION) == []


def test_chain_follows_several_hops_and_the_sender_itself() -> None:
    events = [
        event(0, EventKind.SEND, 0, 0, 0),
        event(0, EventKind.SEND, 1, 0, 1),
        event(1, EventKind.DELIVER, 5, 0, 1),
        event(1, EventKind.SEND, 6, 1, 0),
    ]
    chain = [MessageKey(0, 0), MessageKey(0, 1), MessageKey(1, 0)]
    assert causal_chain(events, chain[0], chain[-1]) == chain


def test_three_party_violation_is_preferred_to_a_fifo_swap() -> None:
    more = [event(0, EventKind.SEND, 11, 0, 1), event(2, EventKind.DELIVER, 25, 0, 1)]
    events = sorted(EVENTS + more, key=lambda each: each.time_ns)
    swap, three_party = Inversion(2, QUESTION, MessageKey(0, 1)), Inversion(2, QUESTION, ANSWER)
    assert clearest_inversion(events, [swap, three_party]) == three_party
    assert clearest_inversion(events, [swap]) == swap
    assert clearest_inversion(events[1:], [swap, three_party]) is None


def test_diagram_names_the_process_and_both_messages(tmp_path: Path) -> None:
    figure = space_time_figure(EVENTS, Inversion(2, QUESTION, ANSWER), ["anna", "ben", "carl"])
    assert (
        figure.axes[0].get_title(loc="left")
        == "carl read ben's answer m1.0 before anna's question m0.0"
    )
    svg, png = save(figure, tmp_path, "diagram")
    assert png.read_bytes()[:4] == b"\x89PNG"
    again = space_time_figure(EVENTS, Inversion(2, QUESTION, ANSWER), ["anna", "ben", "carl"])
    assert save(again, tmp_path / "again", "diagram")[0].read_bytes() == svg.read_bytes()


def test_diagram_refuses_a_message_that_was_never_sent() -> None:
    with pytest.raises(ValueError, match=r"no send of m7\.7"):
        space_time_figure(EVENTS, Inversion(2, MessageKey(7, 7), ANSWER), ["a", "b", "c"])


def test_report_is_one_file_with_every_part(tmp_path: Path) -> None:
    delays = delay_figure(
        {
            "ordered": LatencyHistogram(np.array([1.0, 2.0, 90.0]), np.array([3, 5, 1])),
            "none": LatencyHistogram(np.array([]), np.array([], dtype=np.int64)),
        },
        250,
        {"ordered": {0.5: 1.38, 0.99: 89.2}},
    )
    assert [text.get_text() for text in delays.axes[0].texts][:2] == [
        "p50: 1.38 ms",
        "p99: 89.20 ms",
    ]
    control = control_bytes_figure(np.array([0.0, 1.0]), np.array([9.0, 11.0]), {"matrix": 144})
    share = member_share_figure(
        ["a", "b"], {"delivered": [9, 8], "late": [0, 1], "lost": [1, 0]}, "x"
    )
    paths = [
        save(figure, tmp_path, f"figure{at}")[0]
        for at, figure in enumerate((delays, control, share))
    ]
    page = write_report(
        tmp_path / "report.html",
        title="A <run>",
        subtitle="s",
        verdicts=[Headline(label="violations", value="0", good=True)],
        sections=[
            *(Section(title=str(at), svg=path) for at, path in enumerate(paths)),
            Section(title="table", table=Table(["who", "n"], [["<a>", 1200], ["b", 3]])),
        ],
        footer="f",
    ).read_text()
    assert page.count("<svg") == 3
    assert "A &lt;run&gt;" in page
    assert "&lt;a&gt;" in page
    assert '<td class="number">1,200</td>' in page
    assert "http" not in page.replace("http://www.w3.org", "").replace(
        "http://purl.org", ""
    ).replace("http://creativecommons.org", "")
