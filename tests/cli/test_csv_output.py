"""A spreadsheet evaluates nothing in the CSV of `lake sql`."""

import csv
import json

import pytest

from orderwire.cli.lake.formats import csv_lines


@pytest.mark.parametrize("text", ["=1+1", "+A1", "-2+3", "@SUM(A1,B1)", " =1", "\t=1", "\r=1"])
def test_a_formula_stays_text_as_a_value_and_as_a_name(text):
    assert list(csv.reader(csv_lines([text], [[json.dumps(text)]]))) == [[f"'{text}"]] * 2


@pytest.mark.parametrize("value", ["-1", "-1.5E-7", '"-3.20"', '"-Infinity"', '"a=b"'])
def test_numbers_and_other_text_are_unchanged(value):
    assert list(csv_lines(["n"], [[value]])) == ["n", value.strip('"')]
