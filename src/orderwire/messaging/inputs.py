"""Records the inputs of a participant's ordering cores, for `orderwire sim replay --inputs`."""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import IO
from urllib.parse import quote

import msgspec

from orderwire.base import Input, InputsHeader, ProcessId, write_input
from orderwire.base.inputs import PARTICIPANT_VERSION
from orderwire.base.paths import local_path
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.net.fork import close_on_fork

_LOG = logging.getLogger(__name__)

FAMILY = "ordering"
"""The family's name in the header of recorded inputs."""

NAMES_MAX = 10_000
"""Recordings of one name that a folder may hold."""


class InputRecorder:
    """Writes one file per ordering domain into a folder, `<member>-<domain>.jsonl`.

    An existing file may be from an earlier incarnation, so it is kept and the new one gets a
    number. Writes are buffered, so a killed process loses its last lines.
    """

    def __init__(self, folder: Path | str, member: str) -> None:
        self._folder = local_path(folder)
        self._member = member
        self._files: list[IO[bytes]] = []
        self._failed: OSError | None = None
        self._folder.mkdir(parents=True, exist_ok=True)

    def open(
        self, label: str, algorithm: str, me: ProcessId, settings: OrderingSettings
    ) -> Callable[[Input], None]:
        """Create a domain's file; return the function that records an input. Raises OSError."""
        file = self._create(quote(f"{self._member}-{label}", safe=" "))
        self._files.append(file)
        header = InputsHeader(
            version=PARTICIPANT_VERSION,
            family=FAMILY,
            protocol=algorithm,
            me=me,
            settings=msgspec.Raw(msgspec.json.encode(settings)),
        )
        file.write(write_input(header))

        def record(what: Input) -> None:
            if self._failed is None:
                try:
                    file.write(write_input(what))
                except OSError as error:
                    self._fail(error)

        return record

    def close(self) -> None:
        """Close all files.  Raises OSError when a recording is incomplete."""
        for file in self._files:
            try:
                file.close()
            except OSError as error:
                self._fail(error)
        self._files.clear()
        if self._failed is not None:
            raise self._failed

    def _fail(self, error: OSError) -> None:
        if self._failed is None:
            _LOG.error("stopped recording inputs in %s: %s", self._folder, error)
            self._failed = error

    def _create(self, name: str) -> IO[bytes]:
        for count in range(1, NAMES_MAX):
            numbered = f"{name}.{count}.jsonl" if count > 1 else f"{name}.jsonl"
            try:
                file = (self._folder / numbered).open("xb")
            except FileExistsError:
                continue
            close_on_fork(file)
            return file
        raise FileExistsError(
            f"{self._folder} already contains {NAMES_MAX} recordings named {name!r}; use another "
            "directory"
        )
