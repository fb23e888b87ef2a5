"""Tracks which part of a real directory tree would survive a power cut.

The broker's `FaultyStorage` simulates this behind its storage interface. The spool and the bridges
call the operating system directly, so this disk replaces `os.fsync` and `os.fdatasync` instead.
Syncing a file makes its content durable, and syncing a directory makes its entries durable. Neither
implies the other. Syncs by C libraries and by other processes are not seen.
"""

import os
import stat
import threading
from contextlib import contextmanager, suppress
from itertools import product

import pytest


class VolatileDisk:
    """An image is a directory's files after a power cut, as a dict from name to content."""

    def __init__(self, root):
        self.before_sync = lambda: None
        """Called before each sync takes effect, in the thread that syncs."""
        self._lock = threading.RLock()
        self._root = root
        self._descriptors = {}
        """By inode number. An open file's number is not reused after its deletion."""
        self._contents = {}
        self._entries = {}
        self._root_inode = self._open(root)

    def sync(self, descriptor):
        """Make a file or a directory durable. Those outside the root are ignored."""
        status = os.fstat(descriptor)
        with self._lock:
            if (path := self._find(status)) is None:
                return
            self.before_sync()
            inode = self._open(path)
            if stat.S_ISDIR(status.st_mode):
                self._entries[inode] = self._list(path)
            else:
                self._contents[inode] = self._read(inode)

    def sync_all(self):
        """Make everything durable, such as the files that a test has prepared."""
        for path in self._root, *self._root.rglob("*"):
            self.sync(self._descriptors[self._open(path)])

    def synced_image(self, directory):
        """Return the image in which everything that was not synced is lost."""
        with self._lock:
            return self._image(self._synced_entries(directory))

    def possible_images(self, directory):
        """Return an image for each subset of the unsynced creations, renames and removals.

        A disk may store these in any order, and before the content of the files.
        """
        with self._lock:
            synced, present = self._synced_entries(directory), self._list(directory)
            groups = _changed_names(synced, present)
            images = []
            for versions in product([synced, present], repeat=len(groups)):
                entries = dict(synced.items() & present.items())
                for names, version in zip(groups, versions, strict=True):
                    entries |= {name: version[name] for name in names & version.keys()}
                images.append(self._image(entries))
            return images

    def close(self):
        with self._lock:
            for descriptor in self._descriptors.values():
                os.close(descriptor)
            self._descriptors.clear()

    def _image(self, entries):
        return {name: self._contents.get(inode, b"") for name, inode in entries.items()}

    def _synced_entries(self, directory):
        """A directory is empty unless the whole path to it is durable."""
        entries = self._entries.get(self._root_inode, {})
        for name in directory.relative_to(self._root).parts:
            entries = self._entries.get(entries.get(name), {})
        return entries

    def _find(self, status):
        for path in self._root, *self._root.rglob("*"):
            with suppress(FileNotFoundError):  # another thread has renamed it
                if os.path.samestat(path.stat(), status):
                    return path
        return None

    def _list(self, directory):
        entries = {}
        for path in directory.glob("*"):
            with suppress(FileNotFoundError):
                entries[path.name] = self._open(path)
        return entries

    def _open(self, path):
        descriptor = os.open(path, os.O_RDONLY)
        inode = os.fstat(descriptor).st_ino
        if self._descriptors.setdefault(inode, descriptor) != descriptor:
            os.close(descriptor)
        return inode

    def _read(self, inode):
        descriptor = self._descriptors[inode]
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0)


def _changed_names(before, after):
    """Return the names that have changed. A rename is atomic, so its names are in one set."""
    changes = before.items() ^ after.items()
    groups = []
    for inode in sorted({inode for _, inode in changes}):
        names = {name for name, other in changes if other == inode}
        overlapping = [group for group in groups if group & names]
        groups = [group for group in groups if not group & names]
        groups.append(names.union(*overlapping))
    return groups


@contextmanager
def volatile_disk(root):
    """Create a directory whose syncs are tracked. No sync reaches the real disk meanwhile."""
    root.mkdir()
    disk = VolatileDisk(root)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "fsync", disk.sync)
            patch.setattr(os, "fdatasync", disk.sync, raising=False)
            yield disk
    finally:
        disk.close()
