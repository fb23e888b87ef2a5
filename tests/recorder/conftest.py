from contextlib import ExitStack

import pytest


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


@pytest.fixture(autouse=True)
def state_home(tmp_path, monkeypatch):
    """Keep the default spools of a test's bridges out of the home directory."""
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state"
