"""The time up to which a round may trust the lake's report."""

import pytest

from orderwire_lab.chaos.edge.reports import status_read_at

FAILURE = "the fleet's tables: the ingest cannot read status records (it has no leader)"


@pytest.mark.parametrize(
    ("as_of", "warnings", "seconds"),
    [
        ("1970-01-01T00:01:00Z", [], 60),
        ("1970-01-01T00:01:00Z", ["status records of source robot are missing"], 60),
        ("1970-01-01T00:01:00Z", [FAILURE], 0),
        (None, [], 0),
    ],
    ids=["read", "other-warning", "failed", "never"],
)
def test_only_a_complete_reading_of_the_status_counts(as_of, warnings, seconds):
    assert status_read_at({"as_of": as_of, "warnings": warnings}) == seconds
