"""A directory's files that hold secrets, and that only their owner may read."""

import logging

from orderwire.broker.log.file import DiskStorage

_LOG = logging.getLogger(__name__)
_OWNER_ONLY = 0o600


class PrivateStorage(DiskStorage):
    """Gives mode 0600 to each file that it reads or replaces."""

    _mode = _OWNER_ONLY

    def read_file(self, name: str) -> bytes | None:
        """Read a whole file, and restrict it if other users have access."""
        data, path = super().read_file(name), self._directory / name
        try:
            if data is not None and path.stat().st_mode & 0o077:
                path.chmod(_OWNER_ONLY)
                _LOG.warning("%s was accessible to other users; its mode is now 0600", path)
        except OSError as error:
            _LOG.warning("cannot set mode 0600 on %s: %s", path, error.strerror)
        return data
