"""The tutorial and the examples that continue it work as written, on ports that are free."""

import os
import re
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest
from broker_harness.monitoring import Scrape, get, until
from loopback import free_members
from process_harness.systemd_unit import Unit, relocated
from snippets import ROOT, Snippet, run_in_shell, section, snippets

from orderwire.pipeline import Lake

TUTORIAL = "docs/tutorial.md"
PORT = re.compile(r"(?<=127\.0\.0\.1:)\d+")
CONTINUATIONS = [
    ("docs/guides/orders.md", "Total order"),
    ("docs/guides/durability.md", "Durability"),
    ("docs/reference/guarantees.md", "Guarantees and check ids"),
]
"""These sections use the tutorial's server and traces."""
ACTIVATE = Snippet("sh", "", ". .venv/bin/activate\nsystemctl() { :; }\n", "")
"""Leaves this machine's services alone."""


def with_free_ports(page: str) -> str:
    addresses = free_members(*set(PORT.findall(page)))
    return PORT.sub(lambda port: addresses[port[0]].rpartition(":")[2], page)


def test_the_first_commands_install_uv() -> None:
    _diagram, install, *_ = snippets((ROOT / "README.md").read_text(encoding="utf-8"))
    assert all(line.startswith("pip install uv && ") for line in install.code.splitlines())


def test_the_tutorial_shows_the_example_that_it_runs() -> None:
    example, _ = snippets(section(TUTORIAL, "Send a message"))
    assert (ROOT / "examples" / example.file).read_text().partition("\n\n")[2] == example.code


@pytest.mark.network
def test_the_tutorial_sends_its_first_messages(tmp_path: Path) -> None:
    example, run = snippets(section(TUTORIAL, "Send a message"))
    assert run.output
    run_in_shell([ACTIVATE, example, run], tmp_path)


@pytest.mark.network
def test_snippets_print_what_the_pages_show(tmp_path: Path) -> None:
    page = (ROOT / TUTORIAL).read_text(encoding="utf-8")
    page = page.replace(section(TUTORIAL, "Run it permanently"), "")
    *blocks, stop = snippets(with_free_ports(page))
    for continuation in CONTINUATIONS:
        found = snippets(section(*continuation))
        assert any(block.output for block in found)
        blocks += [block for block in found if block.file or block.language == "sh"]
    run_in_shell([ACTIVATE, *blocks, stop], tmp_path)


@pytest.mark.needs("root")
@pytest.mark.network
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")
@pytest.mark.parametrize("with_ingest", [False, True])
def test_the_tutorials_service(with_ingest: bool, tmp_path: Path) -> None:
    host = tmp_path / "host"
    page = relocated(with_free_ports(section(TUTORIAL, "Run it permanently")), host)
    [address] = re.findall(r"ORDERWIRE_ADDRESS=(\S+)", page)
    page = page.replace("--host 127.0.0.1 --systemd", f"--host {address}")
    init, ingest, client, connect = snippets(page)

    def run(*blocks: Snippet) -> None:
        run_in_shell([ACTIVATE, Snippet("sh", "", "set -e\n", ""), *blocks], tmp_path)
        (tmp_path / ".venv").unlink()

    run(init._replace(output="..."), ingest)
    settings = (host / "up.toml").read_text()
    # With --systemd, the data is in the only folder to which the unit can write.
    settings = settings.replace('data = "data"', f'data = "{host}/orderwire/up/data"')
    if not with_ingest:
        settings = settings.replace('ingest = ["ingest.toml"]', "")
    (host / "up.toml").write_text(settings)
    http = tomllib.loads(settings)["http"]
    with ExitStack() as stack:
        up = Unit(stack, host, "up")
        run(client, connect)
        until(lambda: get(http, "/readyz")[0] == 200)
        until(lambda: Scrape(http)("fleet_samples_total", source="boiler") == 1)
        if with_ingest:
            until(lambda: Scrape(http)("ingest_rows_total") == 1)
            assert Lake(up.state / "lake").read_arrow("plant")["celsius"].to_pylist() == [72]
        assert up.stop() == 0


@pytest.mark.parametrize("code", ["echo wrong\n", "echo right; false\n"])
def test_wrong_output_or_status_fails(code: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="echo"):
        run_in_shell([Snippet("sh", "", code, "right\n")], tmp_path)
