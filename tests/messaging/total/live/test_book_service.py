"""The examples of the guide to replicated services work as it describes them."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from urllib.error import URLError
from urllib.request import Request, urlopen

import pytest
from loopback import free_members
from polling import DEADLINE_S, Poller
from service_harness.logs import WITHOUT_JAVA
from snippets import ROOT, Snippet, run_in_shell, section, snippets

GUIDE = "docs/guides/services.md"
until = Poller(interval_s=0.1).blocking

pytestmark = pytest.mark.network


@pytest.fixture
def address(tmp_path):
    options = ("--data", tmp_path / "data", "--listen", "127.0.0.1:0", "--no-web", "--json")
    command = [*WITHOUT_JAVA, "-m", "orderwire", "up", *options, "--end-with-input"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as up:
        yield json.loads(up.stdout.readline())["address"]
        up.communicate(timeout=DEADLINE_S)


def test_the_guide_shows_the_store_which_takes_at_most_15_lines():
    store, program, _ = snippets(section(GUIDE, "A replicated service"))
    for shown in store, program:
        example = ROOT / "examples/kv_store" / shown.file
        assert example.read_text().partition("\n\n")[2] == shown.code
    assert sum(map(bool, store.code.splitlines())) <= 15


def test_the_stores_commands_print_what_the_guide_shows(address, tmp_path):
    enter = Snippet("sh", "", f". .venv/bin/activate; export ORDERWIRE_ADDRESS={address}\n", "")
    run_in_shell([enter, *snippets(section(GUIDE, "A replicated service"))], tmp_path)


def test_the_books_agree_after_a_kill_and_a_start_from_a_snapshot(address, tmp_path):
    addresses = free_members("a", "b", "c", "late")

    def command(program, name, *options):
        file = ROOT / "examples/book_service" / program
        return [sys.executable, file, name, "--address", address, *options]

    def start(name):
        line = command("replica.py", name, "--port", addresses[name].rpartition(":")[2])
        process = stack.enter_context(subprocess.Popen(line, cwd=tmp_path))
        stack.callback(process.kill)
        until(lambda: request(name, "/book"))
        return process

    def request(name, path, method="GET"):
        asked = Request(f"http://{addresses[name]}{path}", method=method)
        with contextlib.suppress(URLError), urlopen(asked, timeout=DEADLINE_S) as response:
            return response.read()

    def place(name, side, price):
        path = f"/orders?side={side}&price={price}&quantity=10"
        return json.loads(request(name, path, "POST"))["traded"]

    with contextlib.ExitStack() as stack:
        a, b, _ = map(start, "abc")
        client = command("client.py", "ana", "--count", "20", "--rate", "200")
        assert subprocess.check_output(client, cwd=tmp_path, text=True).count("stored") == 20
        assert place("a", "sell", 9_000) == 0
        (tmp_path / "late.snapshot").write_bytes(request("b", "/snapshot"))
        a.kill()
        start("late")
        place("late", "buy", 1)
        until(lambda: request("late", "/book") == request("b", "/book") == request("c", "/book"))
        assert json.loads(request("late", "/book"))["commands"] == 22
        b.send_signal(signal.SIGINT)
        assert b.wait(DEADLINE_S) == 0
        assert {"b.snapshot", "b.votes"} <= set(os.listdir(tmp_path))
