"""What the `metadata.yaml` of a ROS 2 bag announces."""

import re
from collections import Counter
from collections.abc import Collection, Mapping

import msgspec

from orderwire.base.extras import optional_imports
from orderwire.base.text import decode_text
from orderwire.records.bags.files import is_bag_name, shortfall
from orderwire.records.bags.layout import BagError

METADATA = "metadata.yaml"
COMPRESSED = re.compile(rb"compression_mode:\s*['\"]?(file|message)", re.IGNORECASE)
_ROOT = "rosbag2_bagfile_information"


class _Qos(msgspec.Struct):
    depth: int = 0
    durability: int | str = 0


class _Topic(msgspec.Struct):
    name: str
    offered_qos_profiles: str | list[_Qos] | None = None


class _Counted(msgspec.Struct):
    topic_metadata: _Topic
    message_count: int


class _Information(msgspec.Struct):
    relative_file_paths: list[str]
    message_count: int
    topics_with_message_count: list[_Counted] | None


class Manifest(msgspec.Struct):
    """The content of a `metadata.yaml`. It is empty for a folder that is not a ROS 2 bag."""

    name: str = ""
    files: list[str] = []
    counts: Counter[str] = msgspec.field(default_factory=Counter)
    total: int = 0
    qos: dict[str, str] = {}
    """The offered QoS profiles by topic, as YAML or JSON."""
    compressed: bool = False
    damage: str = ""
    notice: str = ""

    def select(self, names: Collection[str]) -> list[str]:
        """Return the folder's recorded files. rosbag2 leaves a copy beside a compressed one."""
        found = {each for each in names if is_bag_name(each) or each in self.files}
        for name in [each for each in found if f"{each}.zstd" in found]:
            found.remove(name if f"{name}.zstd" in self.files else f"{name}.zstd")
        return sorted(found, key=lambda each: (len(each), each))  # _9 before _10

    def reconcile(self, read: Mapping[str, Counter[str]], whole: bool) -> list[str]:
        """Return the bag's problems, given each file's messages by topic.

        `whole`: the folder was requested, not only these files.
        """
        absent = [each for each in self.files if each not in read]
        if absent and not whole:
            return []
        counts = Counter[str]()
        for name in read if absent else self.files:  # files may have been renamed
            counts += read[name]
        problems = [shortfall(self.counts, self.total, counts)]
        if absent and counts != self.counts:
            more = f" and {len(absent) - 1} more files" if absent[1:] else ""
            problems.insert(0, f"the folder lacks {absent[0]}{more}")
        if any(problems):
            return [f"{self.name}: {'; '.join(filter(None, problems))}"]
        return [self.damage] if whole and self.damage else []


def read_manifest(name: str, content: bytes) -> Manifest:
    """Parse a `metadata.yaml`. The files of a bag can be read even if this fails."""
    manifest = Manifest(name, compressed=COMPRESSED.search(content) is not None)
    if _ROOT.encode() not in content.replace(b"\0", b""):
        return manifest
    try:
        with optional_imports():
            from ruamel.yaml import YAML

        text = decode_text(content, METADATA, BagError)
        manifest.compressed = COMPRESSED.search(text.encode()) is not None
        found = msgspec.convert(YAML(typ="safe").load(text)[_ROOT], _Information, strict=False)
    except ModuleNotFoundError as error:
        manifest.notice = f"the counts in {name} are not checked: {error}"
        return manifest
    except Exception as error:  # the YAML parser raises more than its own errors
        reason = " ".join(str(error)[:200].split())
        manifest.damage = f"cannot check the bag against {name}: {reason}; run ros2 bag reindex"
        return manifest
    files = (re.split(r"[/\\]", each)[-1] for each in found.relative_file_paths)
    manifest.files, manifest.total = list(dict.fromkeys(files)), found.message_count
    for each in found.topics_with_message_count or ():
        topic, offered = each.topic_metadata.name, each.topic_metadata.offered_qos_profiles
        manifest.counts[topic] += each.message_count
        if isinstance(offered, list):
            offered = msgspec.json.encode(offered).decode() if offered else None
        if offered:
            manifest.qos[topic] = offered
    return manifest
