"""The tutorial and the examples that continue it work as written, on ports that are free."""

import os
import re
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from bridge_harness.processes import program
from broker_harness.monitoring import Scrape, get, until
from loopback import free_members
from process_harness.systemd_unit import TEMPLATE, Unit, relocated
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
SUDO = 'sudo() { case $1 in apt | systemctl) ;; *) "$@" ;; esac; }\n'
"""Leaves this machine's packages and services alone."""


def with_free_ports(page: str) -> str:
    addresses = free_members(*set(PORT.findall(page)))
    return PORT.sub(lambda port: addresses[port[0]].rpartition(":")[2], page)


@pytest.mark.parametrize("name", ["README.md", TUTORIAL])
def test_the_first_commands_install_uv(name: str) -> None:
    install = snippets((ROOT / name).read_text(encoding="utf-8"))[0]
    assert all(line.startswith("pip install uv && ") for line in install.code.splitlines())


def test_the_tutorial_shows_the_example_that_it_runs() -> None:
    example, _ = snippets(section(TUTORIAL, "Send a message"))
    assert example.file == "examples/hello.py"
    assert (ROOT / example.file).read_text().partition("\n\n")[2] == example.code


@pytest.mark.network
def test_the_tutorial_sends_its_first_messages(tmp_path: Path) -> None:
    example, run = snippets(section(TUTORIAL, "Send a message"))
    assert run.output
    run_in_shell([example, run], tmp_path)


@pytest.mark.network
def test_snippets_print_what_the_pages_show(tmp_path: Path) -> None:
    page = (ROOT / TUTORIAL).read_text(encoding="utf-8")
    page = page.replace(section(TUTORIAL, "Run it permanently"), "")
    _install, *blocks, stop = snippets(with_free_ports(page))
    for continuation in CONTINUATIONS:
        found = snippets(section(*continuation))
        assert any(block.output for block in found)
        blocks += [block for block in found if block.file or block.language == "sh"]
    run_in_shell([*blocks, stop], tmp_path)


@pytest.mark.needs("prometheus", "root")
@pytest.mark.network
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")
@pytest.mark.parametrize("with_ingest", [False, True])
def test_the_tutorials_service(with_ingest: bool, tmp_path: Path) -> None:
    host, work = tmp_path / "host", tmp_path / "runs/tutorial"
    work.mkdir(parents=True)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    page = relocated(with_free_ports(section(TUTORIAL, "Run it permanently")), host)
    page = page.replace("/etc/prometheus", str(host)).replace("-o orderwire", "-o root")
    if not with_ingest:
        page = page.replace('ingest = ["ingest.toml"]', "")
    address, http = re.findall(r'^(?:listen|http) = "(.*)"', page, re.M)
    install, *setup, client, connect, prometheus, rules, back_up = snippets(page)
    assert f"../../{TEMPLATE.relative_to(ROOT)}" in install.code

    def run(*blocks: Snippet) -> None:
        enter = f". .venv/bin/activate; export ORDERWIRE_ADDRESS={address}; set -e\n{SUDO}"
        run_in_shell([Snippet("sh", "", enter, ""), *blocks], work)
        (work / ".venv").unlink()

    run(*setup, prometheus, rules)
    subprocess.run([program("promtool"), "check", "config", host / prometheus.file], check=True)
    with ExitStack() as stack:
        up = Unit(stack, host, "up")
        run(client, connect)
        until(lambda: get(http, "/readyz")[0] == 200)
        until(lambda: Scrape(http)("fleet_samples_total", source="boiler") == 1)
        if with_ingest:
            until(lambda: Scrape(http)("ingest_rows_total") == 1)
            assert Lake(up.state / "lake").read_arrow("plant")["celsius"].to_pylist() == [72]
        assert up.stop() == 0
    run(back_up)
    with tarfile.open(work / "backup.tar.gz") as archive:
        assert {str(up.state / "data"), str(host / "users.txt")} <= set(archive.getnames())


@pytest.mark.parametrize("code", ["echo wrong\n", "echo right; false\n"])
def test_wrong_output_or_status_fails(code: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="echo"):
        run_in_shell([Snippet("sh", "", code, "right\n")], tmp_path)
