"""Create a file only if it does not exist."""

import os
import uuid
from pathlib import Path

from orderwire.base.files import make_directories, sync_data, sync_directory
from orderwire.base.tabular.locations import Location, S3Path
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage import objects


def put_if_absent(file: Location, content: bytes) -> bool:
    """Create a file atomically and durably, and return whether it was absent."""
    return _link(file, content) if isinstance(file, Path) else _upload(file, content)


def _link(file: Path, content: bytes) -> bool:
    make_directories(file.parent)
    temporary = file.with_name(f".{uuid.uuid4().hex}.tmp")
    try:
        with temporary.open("wb") as output:
            output.write(content)
            output.flush()
            sync_data(output.fileno())
        os.link(temporary, file)
    except FileExistsError:
        return False
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(file.parent)
    return True


def _upload(file: S3Path, content: bytes) -> bool:
    try:
        objects.create(file, content)
    except FileExistsError:
        return False
    except OSError as error:
        raise LakeError(str(error)) from None
    return True
