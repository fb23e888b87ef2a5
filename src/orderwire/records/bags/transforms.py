"""ROS transforms, which stay valid per child frame and not per publisher."""

from orderwire.records.schemas import Schema, SchemaError

_TYPES = ("tf2_msgs/msg/TFMessage", "tf2_msgs/TFMessage", "tf/tfMessage")


def is_transforms(schema: Schema | None) -> bool:
    """Return whether this is the type of `/tf` and `/tf_static`."""
    return schema is not None and schema.name in _TYPES


def child_frames(schema: Schema | None, data: bytes) -> list[str] | None:
    """Return a message's child frames in order, or `None` if it has no readable transforms."""
    if schema is None or not is_transforms(schema):
        return None
    try:
        return sorted({each["child_frame_id"] for each in schema.decode(data)["transforms"]})
    except (SchemaError, ModuleNotFoundError, KeyError):
        return None
