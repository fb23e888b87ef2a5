"""`KnownUndelivered.extract` and `merge` for the Δ-causal predictor, on the core's own table.

The table has each sender's (timestamp, destinations) entries, newest first. An entry without
destinations is kept only if it is the newest of another member.
"""

from orderwire.messaging.causal.core.bounded_jang_codec import Listed
from orderwire.messaging.causal.core.jang_delta_codec import Entries, Entry

Cause = tuple[int, int, int, int]
"""A sender, a timestamp, the new message's destinations that wait for it, and its other ones."""


class EntryTable:
    """Changes one member's table in place."""

    def __init__(self, entries: dict[int, Entries], me: int) -> None:
        self._entries, self._me, self._me_bit = entries, me, 1 << me

    def extract(self, remote: int, dead: int, listed: list[Listed]) -> list[Cause]:
        """Remove expired entries and a new message's destinations; return that message's causes.

        The entries that still have destinations are added to `listed`, newest first.
        """
        causes: list[Cause] = []
        emptied = []
        for sender, group in self._entries.items():
            kept: list[Entry] = []
            for stamp, destinations in group:
                if stamp < dead:
                    break
                waiting = destinations & remote
                others = destinations ^ waiting
                if waiting:
                    causes.append((sender, stamp, waiting, others))
                if others:
                    listed.append((stamp, sender, others))
                if others or (not kept and sender != self._me):
                    kept.append((stamp, others))
            if kept:
                self._entries[sender] = tuple(kept)
            else:
                emptied.append(sender)
        for sender in emptied:
            del self._entries[sender]
        if len(listed) > 1:
            listed.sort()
            listed.reverse()
        return causes

    def merge(self, sender: int, theirs: list[Entry]) -> None:
        """Keep a sender's entries that both sides have, or that are newer than the other's."""
        mine = self._entries.get(sender, ())
        newest_mine = mine[0][0] if mine else -1
        merged = [entry for entry in mine if entry[0] > theirs[0][0]]
        at = 0
        for stamp, destinations in theirs:
            while at < len(mine) and mine[at][0] > stamp:
                at += 1
            if stamp > newest_mine:
                merged.append((stamp, destinations))
            elif at < len(mine) and mine[at][0] == stamp:
                merged.append((stamp, destinations & mine[at][1]))
        kept: list[Entry] = []
        covered = self._me_bit
        for stamp, destinations in merged:
            uncovered = destinations & ~covered
            covered |= destinations
            if uncovered or (not kept and sender != self._me):
                kept.append((stamp, uncovered))
        if kept:
            self._entries[sender] = tuple(kept)
        elif mine:
            del self._entries[sender]

    def drop_own_empty(self) -> None:
        """Remove the entry of a message that this member has sent only to itself."""
        kept = [entry for entry in self._entries.pop(self._me, ()) if entry[1]]
        if kept:
            self._entries[self._me] = tuple(kept)
