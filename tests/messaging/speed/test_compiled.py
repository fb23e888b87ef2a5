"""The compiled and the interpreted package agree, and each is used when it should be."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest
from polling import DEADLINE_S

from orderwire._compiled import MODULES, VARIABLE, extensions

ROOT = Path(__file__).parents[3]
STATUS = "import orderwire.participant, orderwire._compiled as c; print(c.why_interpreted())"


def python(*arguments, path=ROOT / "src", cwd=None, **variables):
    variables = {VARIABLE: "", "PYTHONPATH": f"{path}:{ROOT / 'tests/support'}", **variables}
    return subprocess.check_output(
        [sys.executable, *arguments],
        env=os.environ | variables,
        cwd=cwd,
        text=True,
        timeout=DEADLINE_S,
    )


@pytest.fixture
def built():
    if not all(path.exists() for path in extensions().values()):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("the extensions are not built")


@pytest.fixture
def checkout(tmp_path):
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


@pytest.mark.usefixtures("built")
def test_version_names_the_build():
    assert python("-m", "orderwire", "--version").endswith(" (compiled)\n")
    forced = python("-m", "orderwire", "--version", **{VARIABLE: "1"})
    assert forced.endswith(f" (interpreted: {VARIABLE} is set)\n")


@pytest.mark.usefixtures("built")
def test_samples_that_wait_for_the_log_cost_no_garbage_collection():
    code = "import gc, orderwire.spool.record as r; print(gc.is_tracked(r.SampleRecord()))"
    assert python("-c", code) == "False\n"


@pytest.mark.network
@pytest.mark.usefixtures("built")
def test_seeded_runs_deliver_the_same():
    script = Path(__file__).with_name("seeded_run.py")
    fast, slow = (json.loads(python(script, **{VARIABLE: value})) for value in ("", "1"))
    assert (fast["compiled"], slow["compiled"]) == (list(MODULES), [])
    assert fast["runs"] == slow["runs"]
    assert min(map(len, fast["runs"])) > 400


@pytest.mark.usefixtures("built")
def test_an_edited_source_is_not_shadowed(checkout):
    assert python("-c", STATUS, path=checkout / "src") == "None\n"
    with (checkout / "src/orderwire/messaging/causal/core/bursts.py").open("a") as source:
        source.write("print('edited')\n")
    assert python("-c", STATUS, path=checkout / "src").startswith("edited\nthe sources changed")


@pytest.mark.usefixtures("built")
def test_a_wheel_runs_compiled_when_installed_and_interpreted_as_a_zip(checkout):
    python("-m", "hatchling", "build", "-t", "wheel", cwd=checkout)
    (wheel,) = checkout.glob("dist/*-cp3*.whl")
    shutil.unpack_archive(wheel, checkout / "site", "zip")
    without_cython = "import sys; sys.modules.update(cython=None, Cython=None); "
    assert python("-c", without_cython + STATUS, path=checkout / "site") == "None\n"
    assert python("-c", without_cython + STATUS, path=wheel).startswith("no extensions")


@pytest.mark.parametrize("broken", [{"CC": "no-such-compiler"}, {"CFLAGS": "-nostdinc"}], ids=str)
def test_an_sdist_builds_without_a_compiler_or_headers(checkout, broken):
    python("-m", "hatchling", "build", "-t", "sdist", cwd=checkout)
    (sdist,) = checkout.glob("dist/*.tar.gz")
    with tarfile.open(sdist) as archive:
        assert {Path(name).suffix for name in archive.getnames()} & {".pxd", ".so"} == {".pxd"}
    subprocess.run(["tar", "xf", sdist], cwd=checkout, check=True)
    (unpacked,) = checkout.glob("orderwire-*")
    python("-m", "hatchling", "build", "-t", "wheel", cwd=unpacked, **broken)
    (wheel,) = unpacked.glob("dist/*-none-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(checkout / "site")
    assert python("-c", STATUS, path=checkout / "site").startswith("no extensions")
