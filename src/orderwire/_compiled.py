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
    "orderwire.aio.net.datagram",
    "orderwire.aio.net.turn",
    "orderwire.aio.pubsub.local_link",
    "orderwire.aio.pubsub.local_socket",
    "orderwire.aio.pubsub.packet",
    "orderwire.aio.pubsub.prediction.receiving",
    "orderwire.aio.pubsub.prediction.sending",
    "orderwire.aio.pubsub.prediction.state",
    "orderwire.aio.pubsub.segments",
    "orderwire.aio.pubsub.shared_memory",
    "orderwire.aio.total.member",
    "orderwire.aio.total.pack",
    "orderwire.aio.total.pdus",
    "orderwire.bridges.dds.fast_path",
    "orderwire.broker.compaction.offset_map",
    "orderwire.broker.wire.record_scan",
    "orderwire.ordering.bursts",
    "orderwire.ordering.prediction.base",
    "orderwire.ordering.prediction.causal",
    "orderwire.ordering.prediction.cores",
    "orderwire.ordering.prediction.entries",
    "orderwire.ordering.total.receipt",
    "orderwire.ordering.total.st_codec",
    "orderwire.ordering.total.st_transfer",
    "orderwire.ordering.total.streams",
    "orderwire.participant.bursts.holes",
    "orderwire.participant.bursts.lone",
    "orderwire.participant.bursts.queue",
    "orderwire.participant.bursts.receiving",
    "orderwire.participant.bursts.sending",
    "orderwire.participant.bursts.writing",
    "orderwire.participant.persistent.by_name",
    "orderwire.participant.persistent.decoding",
    "orderwire.participant.persistent.runs",
    "orderwire.participant.persistent.sender",
    "orderwire.participant.process.guest_input",
    "orderwire.participant.process.signals",
    "orderwire.participant.process.visits",
    "orderwire.participant.transient.history",
    "orderwire.persistence.past",
    "orderwire.recorder.record",
    "orderwire.recorder.series",
    "orderwire.recorder.spool.samples",
    "orderwire.recorder.stream",
)
"""A `.pxd` file beside a module declares its C types."""
WITHOUT_GC = ("orderwire.recorder.record",)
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
