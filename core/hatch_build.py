"""Build hook: takes the sources and the compile step from the `orderwire` distribution."""

import runpy
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HERE = Path(__file__).resolve().parent
# A source archive holds its own copy of the parent's files.
PARENT = HERE / "orderwire" if (HERE / "PKG-INFO").exists() else HERE.parent


class SharedSources(BuildHookInterface):
    """Adds the parent's files to a wheel or a source archive."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """List the files, and compile the extensions for a wheel."""
        if version == "editable":
            self.app.abort("orderwire-core cannot be editable; run pip install -e . in its parent")
        wheel, files = self.target_name == "wheel", build_data["force_include"]
        target = Path() if wheel else Path("orderwire", "src")
        for path in sorted((PARENT / "src").rglob("*")):
            relative = path.relative_to(PARENT / "src")
            if path.is_file() and not {"__pycache__", "_extensions"} & {*relative.parts}:
                files[str(path)] = (target / relative).as_posix()
        script = str(PARENT / "hatch_build.py")
        if wheel:
            runpy.run_path(script)["CompileHook"].initialize(self, version, build_data)
        else:
            files[script] = "orderwire/hatch_build.py"
