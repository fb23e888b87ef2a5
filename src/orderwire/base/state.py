"""Where bridges and services keep files between runs."""

import os
from pathlib import Path


def state_directories() -> list[Path]:
    """Return the directory for new files, followed by any other that may have older ones.

    systemd sets $STATE_DIRECTORY, to several paths if the unit names several. Release 0.4.0 stored
    its files only in the user's directory. A path is relative if the user has no home directory.
    """
    home = os.environ.get("XDG_STATE_HOME", "")
    if not os.path.isabs(home):
        home = os.path.expanduser("~/.local/state")
    user = Path(home, "orderwire")
    service = Path(os.environ.get("STATE_DIRECTORY", "").partition(":")[0])
    return [service, user] if service.is_absolute() and service != user else [user]
