"""A reader of one site, as a process. It holds its writers, or else also reads the log.

The argument is a `ViewerSpec` as JSON. The input line `hold` makes it stop taking samples, and
`take` makes it continue. The end of input closes it.
"""

import sys
import threading
from pathlib import Path
from typing import Any

import msgspec

import orderwire as ow
from orderwire.sync import Participant, Reader
from orderwire_lab.chaos.edge.plan import MESSAGE_ID
from orderwire_lab.chaos.journal import Journal

_QUEUE_SAMPLES = 2


class ViewerSpec(msgspec.Struct, frozen=True):
    """The settings of a viewer's process."""

    name: str
    site: str
    prefix: str
    folder: str
    reads_log: bool
    options: dict[str, Any]
    """Arguments of `Participant`."""


class _Viewer:
    def __init__(self, spec: ViewerSpec) -> None:
        self._spec = spec
        self._journal = Journal(Path(spec.folder), spec.name)
        self._may_take = threading.Event()
        self._may_take.set()

    def run(self) -> None:
        spec = self._spec
        with Participant(spec.name, on_drop=self._on_drop, **spec.options) as participant:
            reader = participant.reader(
                f"{spec.prefix}/**",
                order=ow.Fifo(),
                overflow=None if spec.reads_log else ow.Overflow.HOLD,
                queue_samples_max=_QUEUE_SAMPLES,
                start="latest" if spec.reads_log else None,
            )
            threading.Thread(target=self._take, args=[reader], daemon=True).start()
            for line in sys.stdin:
                if line.strip() == "hold":
                    self._may_take.clear()
                else:
                    self._may_take.set()

    def _take(self, reader: Reader) -> None:
        try:
            for sample in reader:
                if found := MESSAGE_ID.search(sample.data):
                    self._record("viewed", id=found[0].decode())
                self._may_take.wait()
        except ow.MembershipLostError:
            self._record("viewer-excluded")

    def _on_drop(self, drop: ow.Dropped) -> None:
        if drop.reason == "lost":
            self._record("viewer-lost", count=drop.count)

    def _record(self, kind: str, **fields: object) -> None:
        self._journal.record(kind, process=self._spec.site, viewer=self._spec.name, **fields)


if __name__ == "__main__":
    _Viewer(msgspec.json.decode(sys.argv[1], type=ViewerSpec)).run()
