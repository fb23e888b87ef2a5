"""The demo's imports, bytecode cache, child processes, progress display and output folder."""

import asyncio
import os
import queue
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from polling import DEADLINE_S

from orderwire.cli.demo import _create_folder, command, display
from orderwire.demo.children import Child
from orderwire.demo.environment import child_environment
from orderwire.server.service import ChildError


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def python(script: str) -> str:
    return subprocess.check_output([sys.executable, "-c", script], text=True).strip()


def test_participants_import_no_analysis_library() -> None:
    loaded = python(
        "import sys; from orderwire.demo import guest, member, trader; print(*sys.modules)"
    )
    assert not {"pyspark", "pandas", "matplotlib", "deltalake", "scipy"} & set(loaded.split())


def test_children_share_a_temporary_bytecode_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("sample.py").touch()
    with child_environment():
        cached = Path(python("import sample; print(sample.__spec__.cached)"))
        assert cached.exists()
    assert not cached.exists()
    assert os.listdir() == ["sample.py"]
    assert os.environ["PYTHONDONTWRITEBYTECODE"] == "1"


@pytest.mark.parametrize(
    ("ending", "seconds", "problem"),
    [("input()", 0.05, "made no progress .*'ready'"), ("exit(3)", 60, "exited with status 3")],
)
def test_child_failure_names_the_log_file(ending: str, seconds: float, problem: str) -> None:
    Path("child.py").write_text(f"input(); print('a warning'); print('{{}}', flush=True); {ending}")

    async def run() -> None:
        child = await Child.start("anna", "child", {}, Path())
        try:
            await child.receive(60, "its start")
            with pytest.raises(ChildError, match=f"anna {problem}.*anna.log:\na warning"):
                await child.wait_for("ready", seconds)
        finally:
            await child.stop()

    asyncio.run(run())


def test_progress_restarts_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("child.py").write_text(
        "import sys\nfor line in sys.stdin: print(line.strip(), flush=True)"
    )

    async def run() -> None:
        loop = asyncio.get_running_loop()
        child = await Child.start("echo", "child", {"is": "step"}, Path())
        steps: asyncio.Queue[object] = asyncio.Queue()
        waiting = asyncio.create_task(child.wait_for("ready", 100, steps.put_nowait))
        for message in ("step", "step", "ready"):
            await asyncio.wait_for(steps.get(), DEADLINE_S)
            monkeypatch.setattr(loop, "time", lambda clock=loop.time: clock() + 60)
            await child.send({"is": message})
        assert await waiting == {"is": "ready"}
        await child.stop()

    asyncio.run(run())


@pytest.mark.usefixtures("capsys")
def test_progress_continues_while_a_step_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: queue.Queue[str] = queue.Queue()
    monkeypatch.setattr(display, "progress", lines.put)
    shown = display.Display(0.01)
    shown.step("reading [/b]")
    with shown:
        assert all(lines.get(timeout=DEADLINE_S).endswith("reading [/b]") for _ in range(3))


def test_runs_in_the_same_second_get_separate_folders() -> None:
    assert [_create_folder(None, "run").name for _ in range(3)] == ["run", "run-2", "run-3"]


@pytest.mark.parametrize(
    ("folder", "error"), [(".", "is not empty"), ("report.html/a", "cannot use")]
)
def test_existing_files_are_never_overwritten(folder: str, error: str) -> None:
    Path("report.html").write_text("mine")
    result = CliRunner().invoke(command, ["--folder", folder])
    assert result.exit_code == 2
    assert error in result.stderr
    assert Path("report.html").read_text() == "mine"
