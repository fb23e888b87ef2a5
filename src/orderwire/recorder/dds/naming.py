"""Maps DDS topics and types to Orderwire topics and schemas."""

import contextlib
import os
import re
import secrets
from collections.abc import Iterable
from typing import NamedTuple

from orderwire.base.caches import trim
from orderwire.base.names import topic_name
from orderwire.recorder.dds.definitions.learned import LearnedTypes
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.report import Report
from orderwire.records.records import TYPE_TICKET, TYPE_VERIFIED
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.choice import Choice

VERIFIED_MAX = 4_096
"""Definitions that are remembered by their type hash."""
_TYPE_HASH = re.compile(r"RIHS01_(?!0+$)[0-9a-f]{1,64}")
_ROS_TOPIC = "rt/"
_ROS_TYPE = re.compile(r"(\w+)::(\w+)::dds_::(\w+)_")
_ROS_NAME = re.compile(r"[A-Za-z_]\w*(/[A-Za-z_]\w*)*", re.ASCII)


def schema_name(type_name: str) -> str:
    """Turn `pkg::msg::dds_::Name_` into `pkg/msg/Name`, and `a::B` into `a/B`."""
    if ros := _ROS_TYPE.fullmatch(type_name):
        return "/".join(ros.groups())
    return type_name.removeprefix("::").replace("::", "/")


class TypeId(NamedTuple):
    """One version of a type."""

    name: str
    type_hash: str
    """Empty if the endpoint has none that can be compared, as up to Humble."""


def type_id(profile: Profile) -> TypeId:
    """Return the type of a reader or writer."""
    return _type_id(profile.type_name, profile.type_hash)


def _type_id(type_name: str, type_hash: str) -> TypeId:
    return TypeId(schema_name(type_name), type_hash if _TYPE_HASH.fullmatch(type_hash) else "")


class WriterType:
    """The definition of one writer's type, which may differ between releases of ROS 2.

    Attributes:
        schema (Schema): The best guess so far.
        is_known (bool): Whether `schema` has a definition.
        is_settled (bool): Whether further samples need no `check`.
        header (bytes): The value of `TYPE_HASH_HEADER`. It is empty without a hash or ticket.
    """

    def __init__(
        self, dds_topic: str, wanted: TypeId, candidates: list[Schema], report: Report
    ) -> None:
        self._dds_topic = dds_topic
        self._report = report
        self._choice = Choice(candidates or [Schema(wanted.name, "cdr")])
        self._has_failed = False
        self.schema = self._choice.schema
        self.is_known = bool(candidates)
        self.is_settled = bool(wanted.type_hash) or not candidates
        is_verified = wanted.type_hash and candidates
        self.header = TYPE_VERIFIED if is_verified else wanted.type_hash.encode()

    def check(self, payload: bytes) -> bool:
        """Return whether this sample has changed `schema`. Warns if no definition decodes it."""
        before = self.schema
        try:
            self._choice.check(payload)
        except SchemaError as error:
            if not self._has_failed:
                self._has_failed = True
                self._report.mismatch(
                    f"samples of {self._dds_topic!r} are forwarded, but do not decode and would "
                    f"become dead letters; give their writer's definition with --types ({error})"
                )
        self.schema = self._choice.schema
        self.is_settled = self._choice.is_settled
        return self.schema is not before


class Naming:
    """Translates topic and type names, and looks up the definitions of types.

    With `ros`, only ROS 2's topics are visible, and `/imu/data` is `imu/data`.
    """

    def __init__(self, paths: Iterable[os.PathLike[str]], report: Report, *, ros: bool) -> None:
        """Load the type definitions.

        `paths` are files or folders of type definitions. Raises SchemaError.
        """
        from orderwire.records.schemas.ros2 import Ros2Types  # imports rosbags

        self._ros = ros
        self._report = report
        paths = list(paths)
        self.has_files = bool(paths)
        self.types = Ros2Types(paths)
        self.types.schema("std_msgs/msg/Header")  # loads the standard types before samples arrive
        self._verified: dict[TypeId, Schema] = {}
        """The definitions whose type hash has been confirmed, oldest first."""
        self.learned = LearnedTypes(report)
        self.missing: dict[TypeId, None] = {}
        """The type hashes that writers have had, and that have no definition yet. Oldest first."""

    def topic(self, dds_topic: str) -> str | None:
        """Return the Orderwire name, or None if the topic is hidden."""
        if self._ros and not dds_topic.startswith(_ROS_TOPIC):
            return None
        return topic_name(dds_topic.removeprefix(_ROS_TOPIC) if self._ros else dds_topic)

    def dds_names(self, topic: str, schema: Schema | None) -> tuple[str, str] | None:
        """Return the DDS topic and type of a ROS 2 message, which need no reader to be known."""
        if not self._ros or schema is None or schema.encoding != "cdr":
            return None
        if not (_ROS_NAME.fullmatch(topic) and _ROS_NAME.fullmatch(schema.name)):
            return None
        module, _, name = schema.name.replace("/", "::").rpartition("::")
        return (_ROS_TOPIC + topic, f"{module}::dds_::{name}_") if module else None

    def schema(self, type_name: str) -> Schema:
        """Return a type's schema, which has only a name if the type is unknown."""
        name = schema_name(type_name)
        try:
            return self.types.schema(name)
        except SchemaError as error:
            self._report.warn(f"{type_name} passes as bytes: {error} (--types)")
            return Schema(name, "cdr")

    def writer_type(self, dds_topic: str, type_name: str, type_hash: str) -> WriterType:
        """Choose a writer's definition by its type hash, or prepare to do so by its samples."""
        wanted = _type_id(type_name, type_hash)
        chosen = WriterType(dds_topic, wanted, self.definitions(wanted), self._report)
        if self.has_files and not (chosen.is_known or chosen.header):  # a search may find its file
            chosen.header = f"{TYPE_TICKET}{secrets.token_hex(16)}".encode()
        return chosen

    def definitions(self, wanted: TypeId) -> list[Schema]:
        """Return the candidate definitions of a new writer's type.

        A definition whose type hash differs from the writer's is no candidate.
        """
        if wanted in self._verified:
            return [self._verified[wanted]]
        found = []
        with contextlib.suppress(SchemaError):  # `warn_of_bytes` gives the reason
            if not wanted.type_hash:
                if self.has_files:  # the writer may belong to a node that was just updated
                    self.types.reread()
                found = [self.types.schema(wanted.name)]
                # This fails if a file that only another release needs is invalid.
                found = self.types.candidates(wanted.name)
            elif exact := self.types.with_hash(wanted.name, wanted.type_hash):
                self.learn(wanted, exact)
                found = [exact]
        if not found and (earlier := self.learned.get(wanted.type_hash)):
            self.learn(wanted, earlier)
            found = [earlier]
        return found

    def learn(self, described: TypeId, schema: Schema) -> None:
        """Remember the definition that has this type hash."""
        self._verified.setdefault(described, schema)
        trim(self._verified, VERIFIED_MAX)

    def is_verified(self, wanted: TypeId) -> bool:
        """Return whether a definition with this type hash has been found."""
        return wanted in self._verified

    def warn_of_bytes(self, writer: Profile) -> None:
        """Explain why a writer's samples have no definition."""
        self.types.reread()
        local = self.schema(writer.type_name)  # which warns if there is none
        if local.schema_encoding:
            self._report.mismatch(
                f"a writer has another definition of {local.name} ({type_id(writer).type_hash}), "
                "and no node has described it, so it passes as bytes; give its .msg file with "
                "--types"
            )

    def type_hash(self, type_name: str) -> str:
        """Return ROS 2's hash of the local definition, or "" if there is none."""
        with contextlib.suppress(SchemaError):
            return self.types.type_hash(schema_name(type_name))
        return ""
