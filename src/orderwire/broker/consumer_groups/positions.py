"""Recognises the offsets of a persistent reader's `Position`, which never expire.

A reader cannot distinguish an expired position from a new one, and would deliver the whole topic
again. Every release has marked its commits with the metadata of `records/marks.py`.
"""

import re

from msgspec.structs import replace

from orderwire.base import Instant
from orderwire.broker.consumer_groups.group_model import CommittedOffset

_POSITION = re.compile(r"orderwire\d+ ")
_PAGE = "orderwire-marks "
"""Begins the part of a position that did not fit in its own metadata."""
_NEVER = Instant(9 * 10**18)
"""In the year 2255."""


def is_permanent(kept: CommittedOffset) -> bool:
    """Whether an offset belongs to a position."""
    return _is_position(kept) or kept.metadata.startswith(_PAGE)


def after_reset(before: CommittedOffset | None, new: CommittedOffset) -> CommittedOffset:
    """Return what to store for a commit by a non-member: a position that a tool moves stays one."""
    if before is not None and _is_position(before) and not _is_position(new):
        return replace(new, expires_at=_NEVER)
    return new


def _is_position(kept: CommittedOffset) -> bool:
    return kept.expires_at == _NEVER or _POSITION.match(kept.metadata) is not None
