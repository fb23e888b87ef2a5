"""pip hides the build's warning about a missing compiler, so a bridge repeats it."""

import pytest
from click.testing import CliRunner

from orderwire.cli.bridge import running
from orderwire.cli.main import main


@pytest.mark.parametrize(
    ("reason", "is_shown"),
    [("no extensions were built", True), ("ORDERWIRE_INTERPRETED is set", False), (None, False)],
)
def test_a_bridge_reports_that_it_is_unintentionally_interpreted(reason, is_shown, monkeypatch):
    monkeypatch.setattr(running, "why_interpreted", lambda: reason)
    monkeypatch.setattr(running, "log_to_stderr", lambda: None)
    result = CliRunner().invoke(main, "bridge mqtt --url=mqtt://localhost --me=plant --in=invalid*")
    assert "whole level" in result.stderr  # the pattern ends the command before it connects
    assert (f"more CPU: {reason}" in result.stderr) == is_shown
