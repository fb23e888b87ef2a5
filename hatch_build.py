"""Build hook: compiles the modules listed in `orderwire._compiled`, if there is a C compiler."""

import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from itertools import repeat
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCES = Path(__file__).parent / "src"
COMPILED = runpy.run_path(str(SOURCES / "orderwire" / "_compiled.py"))
RUNTIME = COMPILED["RUNTIME"]
# C types come from the .pxd files only: Cython would reject subclasses of annotated types.
# Bounds checks stay on.
DIRECTIVES = {
    "language_level": 3,
    "annotation_typing": False,
    "auto_pickle": False,
    "nonecheck": True,
}
# Each is used if the toolchain accepts it. Together they save a quarter of the extensions' size.
SIZE_FLAGS = (
    "-s",  # no symbol table
    "-fno-asynchronous-unwind-tables",  # only native debuggers and profilers read them
    "-fcrossjumping",  # merges Cython's repeated error handling, as GCC's -O2 does
    "-fpeephole2",  # shorter instructions, also from -O2
    "-Wl,-z,noseparate-code",  # no padding between segments
)
# One process translates all modules, because starting Cython costs more than most of them.
TRANSLATE = f"""
import sys
from pathlib import Path
from Cython.Compiler.Main import compile
from Cython.Compiler.Options import get_directive_defaults
options = dict(compiler_directives={DIRECTIVES}, shared_utility_qualified_name={RUNTIME!r})
for source, output in zip(sys.argv[1::2], sys.argv[2::2]):
    get_directive_defaults()["no_gc"] = Path(output).stem in {COMPILED["WITHOUT_GC"]}
    if compile(source, output_file=output, **options).num_errors:
        sys.exit(1)
"""


def run(*command: object) -> None:
    """Run a build tool. Raises OSError with its output if it fails."""
    done = subprocess.run(list(map(str, command)), cwd=SOURCES, capture_output=True)
    if done.returncode:
        raise OSError(f"{command[0]} failed: {done.stderr.decode(errors='replace')[-2_000:]}")


def compile_c(source: Path, size_flags: Sequence[str] = ()) -> Path:
    """Compile and link one extension, honouring CC, CFLAGS and LDFLAGS."""
    usual = shlex.split(sysconfig.get_config_var("CC") or "cc")
    compiler = shlex.split(os.environ.get("CC", "")) or (
        usual if shutil.which(usual[0]) else ["cc"]
    )
    link = "-bundle -undefined dynamic_lookup" if sys.platform == "darwin" else "-shared"
    flags = f"-O1 -fPIC -fno-plt -fwrapv -fno-strict-aliasing -DNDEBUG {link}"
    flags += " -Wl,-x"  # local symbols would add a tenth to the size
    flags += f" {os.environ.get('CFLAGS', '')} {os.environ.get('LDFLAGS', '')}"
    includes = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
    library = source.with_suffix(".so")
    run(*compiler, *size_flags, *shlex.split(flags), *includes, source, "-o", library)
    return library


def accepts(flag: str, probe: Path) -> bool:
    """Return whether the compiler and the linker accept a flag."""
    try:
        compile_c(probe, [flag])
    except OSError:
        return False
    return True


def translate(modules: Sequence[str], folder: str) -> list[Path]:
    """Write the C source of each module."""
    generated = {module: Path(folder, f"{module}.c") for module in modules}
    arguments = []
    for module, output in generated.items():
        if module == RUNTIME:
            run(sys.executable, "-m", "cython", "generate-shared", output)
        else:
            arguments += [COMPILED["source_of"](module).relative_to(SOURCES), output]
    run(sys.executable, "-c", TRANSLATE, *arguments)
    return list(generated.values())


def remove_incompatible(extensions: dict[str, Path]) -> None:
    """Remove the extensions of another Cython version, because all must share one runtime."""
    try:
        version = metadata.version("cython")
    except metadata.PackageNotFoundError:
        raise OSError("Cython is not installed") from None
    built_with = extensions[RUNTIME].with_suffix(".version")
    if not built_with.exists() or built_with.read_text() != version:
        for path in extensions.values():
            path.unlink(missing_ok=True)
        built_with.write_text(version)


def build() -> list[Path]:
    """Build the extensions that are missing or outdated, and return all. Raises OSError."""
    extensions: dict[str, Path] = COMPILED["extensions"]()
    folder: Path = COMPILED["FOLDER"]
    folder.mkdir(exist_ok=True)

    if not all(path.exists() for path in extensions.values()):
        with (
            tempfile.TemporaryDirectory(dir=folder) as scratch,
            ThreadPoolExecutor(os.cpu_count()) as pool,
        ):
            probe = Path(scratch, "probe.c")
            probe.write_text("#include <Python.h>\n")
            compile_c(probe)  # fails fast without a compiler or headers
            flags = [flag for flag in SIZE_FLAGS if accepts(flag, probe)]
            remove_incompatible(extensions)
            missing = [module for module, path in extensions.items() if not path.exists()]
            libraries = pool.map(compile_c, translate(missing, scratch), repeat(flags))
            for module, library in zip(missing, libraries, strict=True):
                library.replace(extensions[module])
    for path in folder.glob(f"*{sysconfig.get_config_var('EXT_SUFFIX')}"):
        if path not in extensions.values():
            path.unlink(missing_ok=True)
    return list(extensions.values())


class CompileHook(BuildHookInterface):
    """Adds the extensions to a wheel; an editable install finds them in the checkout."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build, or warn and leave the package pure Python, as ORDERWIRE_INTERPRETED=1 does."""
        if version != "editable" and os.environ.get(COMPILED["VARIABLE"], "") not in ("", "0"):
            return
        try:
            built = build()
        except OSError as error:
            self.app.display_warning(f"Orderwire will run interpreted, which is slower: {error}")
            return
        if version != "editable":
            build_data.update(pure_python=False, infer_tag=True)
            for path in built:
                build_data["force_include"][str(path)] = path.relative_to(SOURCES).as_posix()
