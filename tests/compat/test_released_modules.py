"""The module paths of each release still import. The git history lists them.

The fixture `interface` cannot: it omits a module that has no public name.
"""

import importlib

import pytest
import released
from public_interface import defined_names, documented_names, module_files

pytestmark = pytest.mark.needs("git")

WITH_ALL_PATHS = released.RELEASES[:3]
"""From 0.4.0 on, a new module is internal unless it is documented or has public names."""
DELETED = {f"orderwire.aio.total.{name}" for name in ("key_exchange", "path")}
"""The relay's transport of wire version 3. It was internal, and has no successor to import."""
RECORDER = [
    f"orderwire.participant.persistent.{name}"
    for name in ("appender", "brokers", "stream", "worker")
]


def is_importable(module):
    try:
        importlib.import_module(module)
    except ModuleNotFoundError:
        return False
    return True


@pytest.mark.parametrize("release", released.RELEASES)
def test_every_promised_module_path_imports(release, tmp_path):
    modules = set(module_files(released.check_out(release, tmp_path, "docs")))
    public = set(released.expected("interface", release)["python"])
    assert set() < public <= modules
    if release in WITH_ALL_PATHS:
        promised = public | (modules - DELETED)
    else:
        promised = public | (modules & documented_names(tmp_path / "docs"))
    assert [module for module in sorted(promised) if not is_importable(module)] == []


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
def test_modules_that_moved_to_the_recorder_keep_their_names(release, tmp_path):
    files = module_files(released.check_out(release, tmp_path))
    names = [
        (module, name)
        for module in RECORDER
        if module in files
        for name in defined_names(files[module])
        if not name.startswith("_")
    ]
    assert names
    assert [each for each in names if not hasattr(importlib.import_module(each[0]), each[1])] == []
