"""The README and the tutorial work as written, on ports that are free."""

import re
from pathlib import Path

import pytest
from bridge_harness.processes import program
from loopback import free_members
from snippets import ROOT, Snippet, run_in_shell, snippets

# A port follows the loopback address, or Mosquitto's option -p.
PORT = re.compile(r"(?<=127\.0\.0\.1:)\d+|(?<= -p )\d+")
# This section needs Mosquitto and Spark, so pipeline/test_bridge_guides.py runs it.
PLANT = re.compile(r"^## From a plant to a query\n.*?(?=^## )", re.M | re.S)


def with_free_ports(page: str) -> str:
    addresses = free_members(*set(PORT.findall(page)))
    return PORT.sub(lambda port: addresses[port[0]].rpartition(":")[2], page)


@pytest.mark.extended
@pytest.mark.network
@pytest.mark.timeout(420)
@pytest.mark.parametrize(
    "name", ["README.md", pytest.param("docs/tutorial.md", marks=pytest.mark.extended)]
)
def test_snippets_print_what_the_page_shows(name: str, tmp_path: Path) -> None:
    page = PLANT.sub("", (ROOT / name).read_text(encoding="utf-8"))
    if "mosquitto" in page:
        program("mosquitto")
    install, *blocks = snippets(with_free_ports(page))
    assert all(line.startswith("pip install uv && ") for line in install.code.splitlines())
    assert any(block.output for block in blocks)
    run_in_shell(blocks, tmp_path)


def test_readme_shows_the_example_that_it_runs() -> None:
    blocks = snippets(PLANT.sub("", (ROOT / "README.md").read_text(encoding="utf-8")))
    [example] = [block for block in blocks if block.file]
    assert (ROOT / example.file).read_text().partition("\n\n")[2] == example.code


@pytest.mark.parametrize("code", ["echo wrong\n", "echo right; false\n"])
def test_wrong_output_or_status_fails(code: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="echo"):
        run_in_shell([Snippet("sh", "", code, "right\n")], tmp_path)
