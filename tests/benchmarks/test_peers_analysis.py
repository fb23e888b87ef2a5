"""The comparisons count each kind of violation."""

import importlib
from pathlib import Path
from typing import Any

import pytest

COUNTS = ("lost", "dup", "fifo", "reply", "causal")
A, B, REPLY = (0, 0, -1, -1), (0, 1, -1, -1), (1, 0, 0, 0)
"""Member 0 sends A and B. Member 1 receives both and then replies to A."""


@pytest.fixture(autouse=True)
def benchmarks_on_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "benchmarks"))


def analyse(third_member: list[tuple[int, ...]]) -> Any:
    logs = [
        [("s", 0, 0), ("s", 1, 1), ("d", *A, 2), ("d", *B, 3), ("d", *REPLY, 5)],
        [("d", *A, 2), ("d", *B, 3), ("s", 0, 4), ("d", *REPLY, 5)],
        [("d", *message, 6 + at) for at, message in enumerate(third_member)],
    ]
    return importlib.import_module("peers.order_analysis").analyse(logs)


@pytest.mark.parametrize(
    ("deliveries", "violations", "inverted_pairs"),
    [
        ([A, B, REPLY], {}, 0),
        ([A, REPLY], {"lost": 1}, 0),
        ([A, A, B, REPLY], {"dup": 1}, 0),
        ([B, A, REPLY], {"fifo": 1, "causal": 1}, 1),
        ([A, REPLY, B], {"causal": 1}, 1),
        ([REPLY, A, B], {"reply": 1, "causal": 1}, 2),
    ],
)
def test_violations_are_counted(
    deliveries: list[tuple[int, ...]], violations: dict[str, int], inverted_pairs: int
) -> None:
    result = analyse(deliveries)
    assert {key: result[key] for key in COUNTS if result[key]} == violations
    assert result["inverted_pct"] == pytest.approx(100 * inverted_pairs / 3)


def test_a_delivery_without_a_send_invalidates_the_run() -> None:
    with pytest.raises(ValueError, match="unsent message 7 of member 0"):
        analyse([(0, 7, -1, -1)])
