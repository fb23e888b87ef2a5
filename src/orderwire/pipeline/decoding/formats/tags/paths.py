"""The tag of a place in a payload, such as `ENERGY.Power` or `phases[0]`.

A key that could be mistaken for a path is quoted, as in `hosts["10.0.0.7"]`, so different places
have different tags. The empty path is the whole payload.
"""

import json
import re
from collections.abc import Iterable

WHOLE = "value"
"""The tag of a payload that is not an object."""
TAG_CHARACTERS_MAX = 1_024
_PLAIN_KEY = re.compile(r'[^.\[\]"]+')
_LABEL_ESCAPES = str.maketrans({each: "\\" + each for each in "\\,={}"})


def member(path: str, key: str) -> str:
    """Return the path of an object's member."""
    if key.isalnum() or (_PLAIN_KEY.fullmatch(key) and key.isprintable()):
        return f"{path}.{key}" if path else str(key)
    return f"{path}[{json.dumps(key, ensure_ascii=not key.isprintable())}]"


def element(path: str, index: int) -> str:
    """Return the path of an array's element."""
    return f"{path or WHOLE}[{index}]"


def with_labels(path: str, labels: Iterable[tuple[str, str]]) -> str:
    """Append any labels to a path, as in `cpu.idle{core=0,host=a}`."""
    listed = ",".join(
        f"{key.translate(_LABEL_ESCAPES)}={value.translate(_LABEL_ESCAPES)}"
        for key, value in sorted(labels)
    )
    return f"{path}{{{listed}}}" if listed else path


def is_name(value: object) -> bool:
    """Return whether a name that a payload gives to a reading can be its tag."""
    return isinstance(value, str) and 0 < len(value) <= TAG_CHARACTERS_MAX
