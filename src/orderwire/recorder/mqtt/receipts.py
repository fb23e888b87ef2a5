"""Recognises the messages that a server sends again, by their packet ids and contents.

After a reconnection, a server resends what it has no acknowledgement for, with the flag DUP and the
same id. The bridge keeps a *receipt* for each message with an id. Suppose that the last three were
7 `ON`, 8 `OFF` and 9 `ON`, on a server whose ids ascend:

| The next connection delivers | Verdict | Because |
|---|---|---|
| 9 `ON` with DUP | `REPEAT` | Its receipt shows that it is stored. |
| 10 `ON`, with or without DUP | `NEW` | It continues the ids, and so does all that follows. |
| 8 `ON` | `NEW` | The id was used for other content. |
| 8 `OFF` without DUP | `UNCERTAIN` | A crashed server has queued it again, or reuses the id. |

A server that takes the lowest free id can give an equal reading the id of its predecessor. A
resent message that matches a receipt is `UNCERTAIN` there, unless it was never acknowledged.

Receipts reach their file before their messages can reach the spool or the log, and name their
places there. The run after a kill can therefore look up which of the last messages were stored.
"""

import contextlib
import logging
from array import array
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from zlib import crc32

from orderwire.base.parsing import UNREADABLE
from orderwire.net.clock import GroupClock
from orderwire.recorder.mqtt.connection import RECEIVE_MAX
from orderwire.recorder.mqtt.packets import PACKET_IDS, MqttMessage
from orderwire.recorder.mqtt.receipt_file import ReceiptBatch, ReceiptFile, ReceiptSnapshot
from orderwire.spool.earlier_streams import Place

_LOG = logging.getLogger(__name__)

KEPT = 1 << 17
"""At least this many receipts are remembered. A crashed server can repeat its whole queue."""
SKIPPED_IDS_MAX = 16
"""A server may use up an id for each overlapping filter."""
_CRC_BITS = 32


class RepeatVerdict(Enum):
    """Whether a message is already stored."""

    NEW = auto()
    REPEAT = auto()
    UNCERTAIN = auto()


def _receipt_of(message: MqttMessage) -> int:
    """Return the packet id, followed by a checksum of the content."""
    crc = crc32(message.payload, crc32(message.topic.encode()))
    if message.properties:
        crc = crc32(repr(message.properties).encode(), crc)
    return message.mid << _CRC_BITS | crc


class Receipts:
    """The receipts of one session. Without a file, they last for one run.

    Attributes:
        is_resuming (bool): Whether a message without DUP may also be a repeat, and needs `judge`.
        count (int): The receipts that this run has added.
        earliest_ms (int | None): See `ReceiptBatch`. The caller keeps it up to date.
    """

    def __init__(self) -> None:
        self.is_resuming = False
        self.count = 0
        self.earliest_ms: int | None = None
        self._file: ReceiptFile | None = None
        self._state = ReceiptSnapshot()
        """Its `stored` is only current while it is being saved."""
        self._receipts = array("Q")
        """Of the messages that are stored, or that this run is storing. Oldest first."""
        self._places: list[Place | None] = []
        """For the last receipts, whose messages are not known to be stored yet."""
        self._unsaved = 0
        """How many of those the file lacks."""
        self._known: set[int] = set()
        self._latest: dict[int, int] = {}
        self._indexed = 0
        """`_known` has this many of the receipts, and `_latest` the last one for each packet id."""
        self._seen_id = 0
        """The connection's latest packet id, even of a repeat."""
        self._may_have_crashed = self._has_gone_back = False
        """Whether the server's last connection has failed, and whether it now sends old ids."""

    @property
    def last_id(self) -> int | None:
        """The packet id that the server's next new message follows."""
        return self._state.last_id or None

    @property
    def ids_ascend(self) -> bool:
        """Whether the server is known not to reuse a packet id until it has used all others."""
        return bool(self._state.ids_ascend)

    def expect_ascending_ids(self) -> None:
        """Record that the server is of a kind whose ids ascend."""
        self._state.ids_ascend = True

    def begin_connection(self, *, after_failure: bool) -> None:
        """Expect repeats."""
        self.is_resuming = True
        self._seen_id = 0
        self._may_have_crashed = after_failure
        self._has_gone_back = False

    def end_repeats(self) -> None:
        """Record that all messages that the session had at the connection's start have arrived."""
        if self.is_resuming:
            self.is_resuming = False
            state = self._state
            state.last_id = self._seen_id or state.last_id
            state.is_complete = True
            state.doubtful.clear()
            state.unstored.clear()
            self._drop_index()

    def clear(self) -> None:
        """Forget all messages, because the server cannot repeat any of them."""
        self._state = ReceiptSnapshot(is_complete=True, ids_ascend=self._state.ids_ascend)
        del self._receipts[:], self._places[:]
        self._unsaved = 0
        self.is_resuming = False
        self._drop_index()
        self._rewrite()

    def judge(self, message: MqttMessage) -> RepeatVerdict:
        """Call this for a message with a packet id, if it has DUP or `is_resuming` is set."""
        state = self._state
        receipt = _receipt_of(message)
        if not message.dup:
            self._follow(message.mid)
        self._seen_id = message.mid
        if message.dup and receipt in state.unstored:
            state.unstored.remove(receipt)
            return RepeatVerdict.NEW
        verdict = self._verdict(message, receipt)
        if verdict is RepeatVerdict.NEW:
            state.last_id = message.mid
        return verdict

    def _verdict(self, message: MqttMessage, receipt: int) -> RepeatVerdict:
        state = self._state
        ahead = (message.mid - state.last_id) % PACKET_IDS
        is_vouched = not message.dup or (state.is_complete and receipt not in state.doubtful)
        if state.ids_ascend is False:
            is_known = message.dup and self._is_latest(receipt)
            return RepeatVerdict.NEW if is_vouched and not is_known else RepeatVerdict.UNCERTAIN
        is_recent = not 0 < ahead <= PACKET_IDS // 2
        continues = ahead == 1 or not (is_recent or self.is_resuming)
        if continues and is_vouched and not self._has_gone_back:
            self.end_repeats()
            return RepeatVerdict.NEW
        if self._is_latest(receipt) and message.dup and is_recent:
            return RepeatVerdict.REPEAT if state.ids_ascend else RepeatVerdict.UNCERTAIN
        # Some servers begin each connection with id 1.
        has_jumped = message.mid != 1 and not 0 < ahead <= SKIPPED_IDS_MAX
        may_be_forgotten = state.has_forgotten and has_jumped and is_vouched
        if receipt in self._known or (
            may_be_forgotten and (message.dup or self._may_have_crashed or self._has_gone_back)
        ):
            self._has_gone_back = True
            return RepeatVerdict.UNCERTAIN
        return RepeatVerdict.NEW if is_vouched else RepeatVerdict.UNCERTAIN

    def _is_latest(self, receipt: int) -> bool:
        """Bring the index up to date, and return whether a receipt is the last one of its id."""
        added = self._receipts[self._indexed :]
        self._indexed = len(self._receipts)
        self._known.update(added)
        self._latest.update({each >> _CRC_BITS: each for each in added})
        return self._latest.get(receipt >> _CRC_BITS) == receipt

    def _drop_index(self) -> None:
        self._known = set()
        self._latest = {}
        self._indexed = 0

    def _follow(self, packet_id: int) -> None:
        """Learn from a first delivery how the server chooses its ids."""
        state = self._state
        if packet_id <= self._seen_id <= RECEIVE_MAX:
            state.ids_ascend = False
        elif state.ids_ascend is None and 0 < state.last_id < packet_id:
            state.ids_ascend = True

    def add(self, message: MqttMessage, place: Place | None, *, is_judged: bool) -> None:
        """Record a message that was not skipped as a repeat. `place` is where it was written."""
        if not is_judged:
            self._follow(message.mid)
            self._state.last_id = self._seen_id = message.mid
        self._receipts.append(_receipt_of(message))
        self.count += 1
        if self._file is not None:
            self._places.append(place)
            self._unsaved += 1

    def save(self, stored_count: int = 0) -> None:
        """Append the new receipts to the file. Call this before yielding to the event loop.

        `stored_count` is the `count` from before a flush that has now ended.
        """
        added = self._unsaved
        waiting = min(len(self._places), self.count - stored_count)
        if self._file is not None and (added or waiting < len(self._places)):
            if self._file.is_open:
                self._append(added, waiting)
            del self._places[: len(self._places) - waiting]
            self._unsaved = 0
            if self._file is not None and not self._file.takes_batches:
                self._rewrite()
        if len(self._receipts) > KEPT + max(KEPT // 2, len(self._places)):
            del self._receipts[: -max(KEPT, len(self._places))]
            self._state.has_forgotten = True
            self._drop_index()
            self._rewrite()

    def _batch(self, added: int, waiting: int) -> ReceiptBatch:
        receipts = self._receipts[len(self._receipts) - added :].tobytes()
        places = self._places[len(self._places) - added :]
        state = self._state
        return ReceiptBatch(
            receipts, places, waiting, state.last_id, state.ids_ascend, self.earliest_ms
        )

    def _append(self, added: int, waiting: int) -> None:
        assert self._file is not None
        try:
            self._file.append(self._batch(added, waiting))
        except OSError as error:
            self._fail(error)

    def _rewrite(self, *, is_last: bool = False) -> None:
        if self._file is None:
            return
        waiting = len(self._places)
        state = self._state
        state.boot = None if is_last else GroupClock().boot_id
        state.stored = self._receipts[: len(self._receipts) - waiting].tobytes()
        try:
            self._file.replace(state, self._batch(waiting, waiting), is_last=is_last)
        except OSError as error:
            self._fail(error)
        state.stored = b""

    def _fail(self, error: OSError) -> None:
        assert self._file is not None
        _LOG.warning("a restart may store MQTT messages again, and mark them: %s", error)
        self._file.close()
        with contextlib.suppress(OSError):
            self._file.path.unlink()  # it would vouch that later messages were never stored
        self._file = None

    def close(self) -> None:
        """Save the receipts, so that they also survive a reboot."""
        if self._file is not None and self._file.is_open:
            self._rewrite(is_last=True)

    async def load(
        self,
        file: ReceiptFile,
        are_stored: Callable[[list[Place], int], Awaitable[dict[Place, bool]]],
        *,
        was_acknowledged: bool,
    ) -> None:
        """Continue with the receipts of earlier runs, and save further ones to their file.

        `are_stored` also gets the Unix time in ms at which the file was last written.
        `was_acknowledged` tells whether the last run acknowledged all that it stored, in case
        there is no file.
        """
        self._file = file
        self.earliest_ms = None
        self._state = ReceiptSnapshot(is_complete=was_acknowledged)
        self._receipts = array("Q")
        self._drop_index()
        try:
            saved = file.read()
        except (OSError, *UNREADABLE) as error:
            _LOG.warning("ignoring the MQTT receipts in %s: %s", file.path, error)
            return
        if saved is None:
            return
        state, batches, written_ms = saved
        receipts = array("Q", state.stored)
        places: list[Place | None] = []
        for batch in batches:
            receipts.frombytes(batch.receipts)
            places += batch.places
            del places[: len(places) - batch.waiting]
            state.last_id = batch.last_id
            state.ids_ascend = batch.ids_ascend
            self.earliest_ms = batch.earliest_ms
        found = await are_stored([*filter(None, places)], written_ms)
        certain = len(receipts) - len(places)
        self._receipts = receipts[:certain]
        for receipt, place in zip(receipts[certain:], places, strict=True):
            state.unstored.discard(receipt)
            if place is None or place not in found:
                state.doubtful.add(receipt)
            elif found[place]:
                self._receipts.append(receipt)
            else:
                state.unstored.add(receipt)
        state.unstored.difference_update(receipts[len(state.stored) // receipts.itemsize : certain])
        # A power cut takes the file's last receipts, but not their messages.
        state.is_complete &= state.boot in (None, GroupClock().boot_id)
        self._state = state
