"""Keeps a data directory usable by its broker when another user changes it."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orderwire.base import LocalProtocolError


@contextmanager
def keeping_owner(directory: Path, *, writes: bool) -> Iterator[None]:
    """Give root's files to the broker's user afterwards, and refuse any third user's changes.

    The broker's user is the owner of `topics`, because an administrator may own the directory.
    """
    topics = directory / "topics"
    owner = (topics if topics.exists() else directory).stat()
    user = os.geteuid()
    if writes and user not in (0, owner.st_uid):
        raise LocalProtocolError(
            f"{directory} belongs to user {owner.st_uid}, whose broker could not use files of"
            f" user {user}; run the command as that user or as root"
        )
    try:
        yield
    finally:
        if user == 0 and owner.st_uid != 0:
            for path in [*directory.glob("lock"), *(topics.rglob("*") if writes else ())]:
                if path.lstat().st_uid == 0:
                    os.lchown(path, owner.st_uid, owner.st_gid)
