"""Settings for all tests. Hypothesis profiles: `ci` is deterministic, `explore` is random."""

import os
import runpy
import signal
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
import sweeps
from hypothesis import HealthCheck, settings
from process_harness import jvms

pytest_plugins = ["log_fixtures", "spark_fixtures"]

# Without cached bytecode each of several hundred child processes compiles its imports again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # NumPy's idle threads spin at each import
jvms.set_environment()
# `.ci/run` puts these there if the system lacks them, so a failed test can be repeated without it.
_tools = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "orderwire-ci")
_folders = [str(_tools / name / "bin") for name in ("cmake", "go", "mysqld", "node", "weed")]
os.environ["PATH"] = os.pathsep.join([*filter(os.path.isdir, _folders), *os.get_exec_path()])

settings.register_profile(
    "ci",
    derandomize=True,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("explore", deadline=None, max_examples=2_000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--uvloop", action="store_true", help="run the tests and their programs on uvloop"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if sweeps.IS_SWEEP:
        config.option.timeout = 0
    if config.getoption("uvloop"):
        site = Path(__file__).parent / "support/uvloop_site"
        runpy.run_path(str(site / "sitecustomize.py"))
        pytest.MonkeyPatch().setenv("PYTHONPATH", str(site), prepend=os.pathsep)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings):
    """Repeat the alarm of a timeout, because an event loop can swallow its exception."""
    result = yield
    if settings.method == "signal":
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, min(settings.timeout, 20))
    return result


@pytest.fixture(scope="session", autouse=True)
def runtime_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Keep the tests away from the developer's own participants and deployment."""
    directory = tmp_path_factory.mktemp("runtime")
    os.environ.pop("ORDERWIRE_ADDRESS", None)
    os.environ["ORDERWIRE_RUNTIME_DIR"] = str(directory)
    return directory


@pytest.fixture(autouse=True)
def _isolated_discovery(runtime_directory: Path) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ORDERWIRE_RUNTIME_DIR", str(runtime_directory / uuid.uuid4().hex))
        patch.setenv("XDG_STATE_HOME", str(runtime_directory / uuid.uuid4().hex))
        yield
