"""DDS topics and types as Orderwire topics and schemas."""

import contextlib
import os
import re
from collections.abc import Iterable

from orderwire.bridges.names import topic_name
from orderwire.bridges.report import Report
from orderwire.schemas import Schema, SchemaError
from orderwire.schemas.choice import Choice

_ROS_TOPIC = "rt/"
_ROS_TYPE = re.compile(r"(\w+)::(\w+)::dds_::(\w+)_")
_ROS_NAME = re.compile(r"[A-Za-z_]\w*(/[A-Za-z_]\w*)*", re.ASCII)


def schema_name(type_name: str) -> str:
    """Turn `pkg::msg::dds_::Name_` into `pkg/msg/Name`, and `a::B` into `a/B`."""
    if ros := _ROS_TYPE.fullmatch(type_name):
        return "/".join(ros.groups())
    return type_name.removeprefix("::").replace("::", "/")


class WriterType:
    """The definition of one writer's type, which may differ between releases of ROS 2.

    Attributes:
        schema (Schema): The best guess so far.
        is_settled (bool): Whether further samples need no `check`.
    """

    def __init__(
        self, dds_topic: str, candidates: list[Schema], report: Report, *, is_settled: bool
    ) -> None:
        self._dds_topic, self._report = dds_topic, report
        self._choice = Choice(candidates)
        self._has_failed = False
        self.schema, self.is_settled = self._choice.schema, is_settled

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
        self.schema, self.is_settled = self._choice.schema, self._choice.is_settled
        return self.schema is not before


class Naming:
    """With `ros`, only ROS 2's topics are visible, and `/imu/data` is `imu/data`."""

    def __init__(self, paths: Iterable[os.PathLike[str]], report: Report, *, ros: bool) -> None:
        """`paths` are files or folders of type definitions. Raises SchemaError."""
        from orderwire.schemas.ros2 import Ros2Types  # imports rosbags

        self._ros, self._report = ros, report
        self._types = Ros2Types(paths)
        self._schemas: dict[str, Schema] = {}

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
        if type_name not in self._schemas:
            name = schema_name(type_name)
            try:
                self._schemas[type_name] = self._types.schema(name)
            except SchemaError as error:
                self._report.warn(f"{type_name} passes as bytes: {error} (--types)")
                self._schemas[type_name] = Schema(name, "cdr")
        return self._schemas[type_name]

    def writer_type(self, dds_topic: str, type_name: str, type_hash: str) -> WriterType:
        """Choose a writer's definition by its type hash, or prepare to do so by its samples."""
        default = self.schema(type_name)
        if not default.schema_encoding:
            return WriterType(dds_topic, [default], self._report, is_settled=True)
        candidates = [default]
        with contextlib.suppress(SchemaError):  # a file that only another release needs is invalid
            if type_hash and (exact := self._types.with_hash(default.name, type_hash)):
                return WriterType(dds_topic, [exact], self._report, is_settled=True)
            candidates = self._types.candidates(default.name)
        if type_hash:
            self._report.warn(
                f"the writer of {dds_topic!r} has another definition of {default.name}, so its "
                "samples may not decode; give its .msg file with --types"
            )
        return WriterType(dds_topic, candidates, self._report, is_settled=False)

    def type_hash(self, type_name: str) -> str:
        """Return ROS 2's hash of the local definition, or "" if there is none."""
        with contextlib.suppress(SchemaError):
            return self._types.type_hash(schema_name(type_name))
        return ""
