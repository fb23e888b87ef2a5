"""Every number in the README's tables of figures stands in the section that its row links to."""

import re
from pathlib import Path

import pytest
from snippets import section

ROOT = Path(__file__).parents[1]
LINK = re.compile(r"\(docs/benchmarks\.md#([\w-]+)\)")
NUMBER = re.compile(r"\d+(?:[.,]\d+)*")


def anchor_of(heading):
    return "-".join(re.sub(r"[^\w\s-]", "", heading).lower().split())


def benchmark_sections():
    page = (ROOT / "docs/benchmarks.md").read_text(encoding="utf-8")
    _, *parts = re.split(r"(?m)^#+ (.*)\n", page)
    return dict(zip(map(anchor_of, parts[::2]), parts[1::2], strict=True))


def readme_rows():
    tables = re.findall(r"(?m)^\|---.*\n((?:\|.*\n)+)", section("README.md", "Performance"))
    return "".join(tables).splitlines()


def unsupported_numbers(row):
    (anchor,) = LINK.findall(row)
    stated = set(NUMBER.findall(LINK.sub("", row)))
    return stated - set(NUMBER.findall(benchmark_sections()[anchor]))


@pytest.mark.parametrize("row", readme_rows(), ids=lambda row: row[3:].partition("]")[0])
def test_a_row_has_the_figures_of_its_section(row):
    assert NUMBER.search(row.split("|")[2])
    assert unsupported_numbers(row) == set()


def test_a_figure_that_differs_in_its_last_digit_is_noticed():
    row = next(each for each in readme_rows() if "#discovery" in each)
    figure = NUMBER.search(row.split("|")[2])[0]
    assert unsupported_numbers(row.replace(figure, f"{figure}1")) == {f"{figure}1"}
