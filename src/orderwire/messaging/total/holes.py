"""The check of `bursts.holes` for a total-order group, which delivers without gaps.

The group gives each message its position among those that its sender has addressed to this member.
A message that does not have the next position follows a hole.
"""

from dataclasses import dataclass


@dataclass(slots=True)
class MemberTally:
    """The messages from one member id."""

    unpacked: int = 0
    """Messages that the group has passed on, or is about to."""
    entered: int = 0
    """Messages that have reached the readers, have no reader, or have been reported."""
    next_pack: int = 0
    complete_from: int = 0
    """From this message number on, all packs were addressed to this member."""
    next_number: int = 0
    """The message number after those that have entered."""

    def add_pack(self, pack: int, first: int, messages: int) -> None:
        """Count the messages of a pack, given its number and that of its first message."""
        if pack != self.next_pack:
            self.complete_from = first
        self.next_pack = pack + 1
        self.unpacked += messages

    def close_hole(self, position: int, number: int) -> int:
        """Return the writes that are missing before a message, and count them as reported.

        A burst takes a number per write. Next to messages for other members, it counts as one.
        """
        missing, self.entered = position - self.entered, position
        if self.next_number >= self.complete_from:
            missing = max(missing, number - self.next_number)
        self.next_number = number
        return missing
