"""Drives the files of a ring in virtual time, without a participant."""

import math

from msgspec.structs import asdict, replace
from spool_harness.store import Model

from orderwire.records.samples import Envelope
from orderwire.spool.ring.files import KeptState
from orderwire.spool.ring.ledger import RequestPosition, TransferProgress, Window
from orderwire.spool.ring.store import Moment, RingEntry, RingStore
from orderwire.spool.ring.windows import new_id
from orderwire.spool.timeline import TimelineState

LIMIT = 1 << 20
SECOND = 10**9
EPOCH = 1_800_000_000 * SECOND
FRAME_BYTES = 10_000
"""A ring holds about 95 frames."""


def time_of(second):
    return EPOCH + round(second * SECOND)


class Camera:
    """Writes frame N at second N."""

    def __init__(self, directory, second=0, boot="first", session=0):
        self.second, self.losses, self.refused = second, [], []
        self.timeline = TimelineState(boot, 0, ((1, 0),))
        self._began = second
        self.store = RingStore(directory, LIMIT, ("**",))
        self._session = session
        self.store.open(time_of(second), session)
        self.checkpoint()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.store.close()

    @property
    def now(self):
        return Moment(self.timeline, time_of(self.second), (self.second - self._began) * SECOND)

    def record(self, count, topics=("camera",), size=FRAME_BYTES, latched=None):
        state = asdict(Model(0).update(1).state) | {"timeline": self.timeline, "offsets": None}
        if latched is not None:
            state |= {"latched_writer": latched, "session": self._session}
        for _ in range(count):
            self.second += 1
            envelope = Envelope((b"frame %d " % self.second).ljust(size, b"."))
            templates = [
                replace(KeptState(name=name, **state), id=hash((name, latched)), topic=name)
                for name in topics
            ]
            entries = [
                RingEntry(each, envelope, time_of(self.second), size + 300) for each in templates
            ]
            self.refused += [
                (self.second, it.reason) for it in self.store.append(entries, self.now)
            ]

    def request(self, start, end, *, is_trigger=False, topics=()):
        timeline = self.timeline if is_trigger else TimelineState()
        window = Window(new_id(), time_of(start), time_of(end), is_trigger, timeline, topics)
        self.store.add_windows([window], RequestPosition())
        return self.checkpoint()

    def checkpoint(self, progress=None, *, is_logged=True):
        self.view = self.store.checkpoint(self.now, progress or {}, has_logged_losses=is_logged)
        self.losses += self.view.losses
        return self.view

    def upload(self, limit=math.inf):
        """Acknowledge some of each transfer. Return the frames, with None for a corrupt one."""
        frames, progress = [], {}
        for key, (found, _, _) in self.checkpoint().uploads.items():
            after = found.state.acknowledged
            if after < found.last:
                (chunks,) = self.store.load([(key, after, math.inf)])
                intact = {it.sequence: number_of(it) for chunk in chunks for it in chunk.samples}
                last = min(found.last, after + limit)
                frames += [intact.get(sequence) for sequence in range(after + 1, last + 1)]
                progress[key] = TransferProgress(found.state.timeline, last)
        self.checkpoint(progress)
        return frames


def number_of(kept):
    number = int(kept.envelope.data.split()[1])
    assert kept.stamp == time_of(number)
    return number
