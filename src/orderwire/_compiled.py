"""Imports the hot modules from C extensions, if these were built from the present sources.

An extension's file name contains a hash of its source, so an edited source is never shadowed.
Extensions call each other through C, so either all are used or none. The build hook runs this
file on its own: it may import only the standard library.
"""

import os
import re
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from importlib.util import source_hash, spec_from_file_location
from pathlib import Path
from types import ModuleType

MODULES = (
    "orderwire.net.datagram",
    "orderwire.net.turn",
    "orderwire.messaging.transport.local_link",
    "orderwire.messaging.transport.local_socket",
    "orderwire.messaging.transport.packet",
    "orderwire.messaging.transport.prediction.receiving",
    "orderwire.messaging.transport.prediction.sending",
    "orderwire.messaging.transport.prediction.state",
    "orderwire.messaging.transport.segments",
    "orderwire.messaging.transport.shared_memory",
    "orderwire.messaging.total.sockets.member",
    "orderwire.messaging.total.sockets.pack",
    "orderwire.messaging.total.sockets.pdus",
    "orderwire.recorder.dds.fast_path",
    "orderwire.broker.compaction.offset_map",
    "orderwire.broker.wire.record_scan",
    "orderwire.messaging.causal.core.bursts",
    "orderwire.messaging.causal.core.prediction.base",
    "orderwire.messaging.causal.core.prediction.causal",
    "orderwire.messaging.causal.core.prediction.cores",
    "orderwire.messaging.causal.core.prediction.entries",
    "orderwire.messaging.total.core.receipt",
    "orderwire.messaging.total.core.st_codec",
    "orderwire.messaging.total.core.st_transfer",
    "orderwire.messaging.total.core.streams",
    "orderwire.messaging.bursts.holes",
    "orderwire.messaging.bursts.lone",
    "orderwire.messaging.bursts.queue",
    "orderwire.messaging.bursts.receiving",
    "orderwire.messaging.bursts.sending",
    "orderwire.messaging.bursts.writing",
    "orderwire.messaging.persistent.by_name",
    "orderwire.messaging.persistent.decoding",
    "orderwire.messaging.persistent.runs",
    "orderwire.messaging.persistent.sender",
    "orderwire.messaging.process.guest_input",
    "orderwire.messaging.process.signals",
    "orderwire.messaging.process.visits",
    "orderwire.messaging.transient.history",
    "orderwire.records.past",
    "orderwire.spool.record",
    "orderwire.spool.series",
    "orderwire.spool.samples",
    "orderwire.spool.stream",
)
"""A `.pxd` file beside a module declares its C types."""
WITHOUT_GC = ("orderwire.spool.record",)
"""The garbage collector skips these modules' objects. Cython ignores `no_gc` in a `.pxd` file."""
RUNTIME = "orderwire._cython_runtime"
"""Cython's support code, which the extensions share. It has no source."""

FOLDER = Path(__file__).parent / "_extensions"
VARIABLE = "ORDERWIRE_INTERPRETED"


def source_of(module: str) -> Path:
    """Return the path of a module's Python source."""
    return FOLDER.parent.joinpath(*module.split(".")[1:]).with_suffix(".py")


@cache
def _declarations(module: str) -> bytes:
    """Return a module's C declarations, and those that they import."""
    path = source_of(module).with_suffix(".pxd")
    own = path.read_bytes() if path.exists() else b""
    imported = re.findall(r"^from (orderwire\S+) cimport", own.decode(), re.MULTILINE)
    return own + b"".join(map(_declarations, imported))


@cache
def extensions() -> dict[str, Path]:
    """Return where each module's extension belongs. Raises OSError if a source is unreadable."""
    hashes = {
        module: source_hash(source_of(module).read_bytes() + _declarations(module))
        for module in MODULES
    }
    stems = {module: f"{module}-{digest.hex()}" for module, digest in hashes.items()}
    stems[RUNTIME] = RUNTIME
    return {module: FOLDER / f"{stem}{EXTENSION_SUFFIXES[0]}" for module, stem in stems.items()}


@cache
def why_interpreted() -> str | None:
    """Return why this process uses no extensions, or None if it uses them."""
    if os.environ.get(VARIABLE, "") not in ("", "0"):
        return f"{VARIABLE} is set"
    try:
        if not any(FOLDER.glob(f"*{EXTENSION_SUFFIXES[0]}")):
            return "no extensions were built; reinstall with a C compiler and Python's headers"
        if not all(path.exists() for path in extensions().values()):
            return "the sources changed after the build; reinstall to compile them"
    except OSError as error:
        return str(error)
    return None


class _Loader(ExtensionFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        if self.name != RUNTIME:
            module.__file__ = str(source_of(self.name))  # for `inspect` and debuggers


class CompiledModules:
    """A finder for `sys.meta_path`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find a module's extension, or leave the module to the next finder."""
        if (name not in MODULES and name != RUNTIME) or why_interpreted():
            return None
        location = str(extensions()[name])
        return spec_from_file_location(name, location, loader=_Loader(name, location))
