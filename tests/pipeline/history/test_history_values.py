"""Times and numbers as files spell them."""

from datetime import UTC, datetime

import pytest

from orderwire.pipeline.decoding.formats.tags.payloads import read_payload
from orderwire.pipeline.decoding.kinds import Notation
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.numbers import respelled
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.times import TimeReader

NOW_US = 1_800_000_000_000_000
BERLIN = {"time_zone": "Europe/Berlin"}


def read(text, options):
    time_us = TimeReader(ImportOptions(**options), NOW_US, []).read(text)
    return datetime.fromtimestamp(time_us / 1e6, UTC)


@pytest.mark.parametrize(
    ("text", "options", "utc"),
    [
        ("24/10/2026", {}, "2026-10-24 00:00"),
        ("10/24/2026 12:05 AM", {}, "2026-10-24 00:05"),
        ("10/24/2026, 12:05:07\u202fpm", {}, "2026-10-24 12:05:07"),
        ("03/04/2026 8:15", {"date_order": "dmy"}, "2026-04-03 08:15"),
        ("03/04/2026 8:15", {"date_order": "mdy"}, "2026-03-04 08:15"),
        ("03.04.2026 18.15.00", BERLIN, "2026-04-03 16:15"),
        ("03.04.2026", {"date_order": "mdy"}, "2026-03-04 00:00"),
        ("24-Oct-98 08:15:00.5", {"date_order": "dmy"}, "1998-10-24 08:15:00.5"),
        ("Sat, 24 Oct 2026 08:15:00 GMT", BERLIN, "2026-10-24 08:15"),
        ("October 4, 2026 1:00 PM", {}, "2026-10-04 13:00"),
        ("2026-10-24 08:15:00 +0200 CEST", {}, "2026-10-24 06:15"),
        ("2026-10-24T08:15:00.25Z+0200", {}, "2026-10-24 06:15:00.25"),
        ("25.10.2026 02:30+01:00", BERLIN, "2026-10-25 01:30"),
        ("20261024081500", {}, "2026-10-24 08:15"),
        ("1700000000.5", BERLIN, "2023-11-14 22:13:20.5"),
        ("1700000000250000999", {}, "2023-11-14 22:13:20.25"),
        ("946684800", {"epoch_unit": "s"}, "2000-01-01 00:00"),
    ],
)
def test_a_time(text, options, utc):
    assert read(text, {"time_zone": "UTC"} | options) == datetime.fromisoformat(f"{utc}Z")


@pytest.mark.parametrize(
    ("text", "options", "remedy"),
    [
        ("", {}, "no time"),
        ("08:15", {}, "cannot be read"),
        ("30/02/2026", {}, "cannot be read"),
        ("2026-10-24 08:15 CST", {}, "cannot be read"),
        ("03/04/2026", {}, "ambiguous; pass --date-order"),
        ("24/10/26", {}, "ambiguous; pass --date-order"),
        ("24/10/2026", {"date_order": "mdy"}, "check --date-order"),
        ("2026-10-24 02:30", {}, "has no zone"),
        ("2026-03-29 02:30", BERLIN, "append its offset"),
        ("46085.34375", {}, "spreadsheet"),
        ("1,79283E+12", {}, "rounded"),
        ("1970-01-01T00:00:09Z", {}, "before 1971"),
        ("1700000000000", {"epoch_unit": "s"}, "future"),
    ],
)
def test_a_time_is_never_guessed(text, options, remedy):
    with pytest.raises(LineError, match=remedy):
        read(text, options)


@pytest.mark.parametrize(
    ("cell", "marks", "comma", "plain"),
    [
        ("21,5", "", False, "21.5"),
        ("1.234,5", "", False, "1234.5"),
        ("-1 234,125", ",", False, "-1234.125"),
        ("1,234", ".", False, "1234"),
        ("1,234", ",", False, "1.234"),
        ("1.234", "", False, "1.234"),
        ("1.234", ",", True, "1234"),
        ("(3.25)", ".", False, "-3.25"),
        ("3,25-", ",", False, "-3.25"),
        ("\u2212\uff12\uff0e\uff15", "", False, "-2.5"),
        ("192.168.178.100", ",", True, "192.168.178.100"),
    ],
)
def test_a_number(cell, marks, comma, plain):
    assert respelled(cell, marks, decimal_comma=comma) == plain


@pytest.mark.parametrize(("cell", "marks"), [("1,234", ""), ("1.234", ","), ("1,234", ",.")])
def test_a_number_is_never_guessed(cell, marks):
    with pytest.raises(LineError, match="--decimal-comma"):
        respelled(cell, marks, decimal_comma=False)


def test_the_character_set_of_live_payloads_does_not_apply_to_a_file():
    settings = ImportOptions(remembered=Notation(charset="cp1252")).tag_settings()
    (reading,) = read_payload("t", '{"°C":1}'.encode(), settings).readings
    assert reading.tag == "°C"
