"""A service's own temporary folder, in real processes."""

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from polling import DEADLINE_S

from orderwire.base.files import make_private_directory
from orderwire.base.scratch import temporary_folder
from orderwire.messaging.discovery.sockets.bootstrap_state import BootstrapState, runtime_path

SERVICE = """
import subprocess, sys, tempfile
from orderwire.base.scratch import leave_shared_temporary_folder

leave_shared_temporary_folder()
print(tempfile.mkstemp()[1], subprocess.getoutput("mktemp"), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def shared(tmp_path, monkeypatch):
    """The folder that stands for /tmp."""
    (folder := tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    return folder


@pytest.fixture
def start(shared):
    """Start a service, and return it with a temporary file of its own and one of its child."""

    def started():
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = held.enter_context(subprocess.Popen([sys.executable, "-c", SERVICE], **pipes))
        own, childs = map(Path, process.stdout.readline().split())
        assert own.parent == childs.parent
        return process, own

    with ExitStack() as held:
        yield started


def test_only_the_files_of_running_services_remain(start, shared, tmp_path):
    running, kept = start()
    killed = [start() for _ in range(3)]
    for process, _ in killed:
        process.kill()
        process.wait(DEADLINE_S)
    last, newest = start()
    home = tmp_path / "home/orderwire/.scratch"
    assert {file.parent for file in home.glob("*/*")} == {kept.parent, newest.parent}
    assert [file for _, file in killed if file.exists()] == []
    assert (kept.exists(), newest.parent.stat().st_mode & 0o777) == (True, 0o700)
    for process in (running, last):
        process.communicate(timeout=DEADLINE_S)
    assert sorted(os.listdir(home)) == [f"{number}.lock" for number in range(4)]
    assert os.listdir(shared) == []


def test_a_unit_uses_its_state_directory(start, tmp_path, monkeypatch):
    monkeypatch.setenv("STATE_DIRECTORY", f"{tmp_path}/unit:{tmp_path}/other")
    assert start()[1].is_relative_to(tmp_path / "unit")
    (tmp_path / "unit").chmod(0o755)
    make_private_directory(tmp_path / "unit")  # as a new data directory
    assert (tmp_path / "unit").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("problem", ["file", "link"])
def test_an_unusable_state_directory_is_skipped(start, tmp_path, monkeypatch, problem):
    monkeypatch.setenv("STATE_DIRECTORY", str(unit := tmp_path / "unit"))
    if problem == "file":
        unit.touch()
    else:
        unit.mkdir()
        (unit / ".scratch").symlink_to(tmp_path)
    assert start()[1].is_relative_to(tmp_path / "home")


@pytest.mark.needs("systemd")
def test_systemd_does_not_age_the_temporary_folder_of_a_program(shared, tmp_path):
    (rule := tmp_path / "rule.conf").write_text(f"e {shared} - - - mM:10d\n")
    with temporary_folder("own-") as own:
        (shared / "other").mkdir()
        for folder in shared.iterdir():
            (folder / "file").touch()
            for path in (folder / "file", folder):
                os.utime(path, (0, 1))
        subprocess.run([shutil.which("systemd-tmpfiles"), "--clean", rule], check=True)
        assert list(shared.glob("*/file")) == [own / "file"]


def test_a_bootstrap_server_takes_its_state_out_of_the_temporary_folder(shared):
    path = runtime_path("a", "127.0.0.1:7400")
    assert not path.is_relative_to(shared)
    (earlier := shared / f"orderwire-{os.getuid()}").mkdir()
    BootstrapState(7).save(earlier / path.name)
    assert BootstrapState.read(runtime_path("a", "127.0.0.1:7400")) == BootstrapState(7)
    assert os.listdir(earlier) == []
