"""The demo fails if the lake's answers differ from what happened in its robot cell."""

import pytest
from msgspec.structs import replace

from orderwire.demo.cell.incident import CellRow, Incident, incident_failures
from orderwire.demo.cell.messages import Shift

ROWS = [
    CellRow(source="controller", stamp_ns=1, speed_percent=100),
    CellRow(source="camera", stamp_ns=2),
    CellRow(source="arm", stamp_ns=3, amperes=9.0, celsius=95.0),
    CellRow(source="monitor", stamp_ns=4, alarm="hot"),
    CellRow(source="arm", stamp_ns=5, amperes=0.0, celsius=91.0),
]
LOSS = {"source": "camera", "state": "lost", "count": 2}
WRITTEN = {"controller": 1, "camera": 3, "arm": 2, "monitor": 1}
RIGHT = Incident(
    shift=Shift(broker="", written=WRITTEN, spooled=1, destroyed=2, cut_ns=1, restored_ns=5),
    rows=ROWS,
    causes=[ROWS[0], ROWS[2]],
    gaps=[LOSS],
)


@pytest.mark.parametrize(
    ("change", "failure"),
    [
        ({"rows": ROWS[:-1]}, "do not add up"),
        ({"rows": [*ROWS, ROWS[-1]]}, "do not add up"),
        ({"gaps": []}, "not exactly the samples"),
        ({"gaps": [LOSS, LOSS | {"state": "unknown"}]}, "not exactly the samples"),
        ({"causes": ROWS[:3]}, "alarm's causes"),
        ({"causes": [ROWS[2]]}, "alarm's causes"),
    ],
)
def test_a_wrong_answer_is_a_failure(change, failure):
    assert incident_failures(RIGHT) == []
    assert failure in "\n".join(incident_failures(replace(RIGHT, **change)))
