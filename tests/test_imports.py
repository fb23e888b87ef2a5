"""Every module loads. CI also runs this at the lowest dependency versions and on newer Pythons."""

import importlib
import pkgutil

import orderwire
import orderwire_lab


def test_every_module_can_be_imported() -> None:
    names = {module.name for module in pkgutil.walk_packages(orderwire.__path__, "orderwire.")}
    lab = pkgutil.walk_packages(orderwire_lab.__path__, "orderwire_lab.")
    names |= {module.name for module in lab}
    assert {"orderwire.pipeline.storage.lake", "orderwire_lab.sim.vectors"} <= names
    for name in sorted(names - {"orderwire.__main__"}):
        importlib.import_module(name)
