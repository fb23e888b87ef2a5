"""What the simulated ROS 2 nodes share: message types, and Cyclone's configuration."""

from dataclasses import dataclass
from typing import Any

STRING = "std_msgs::msg::dds_::String_"
LEASE_S = 6
"""A node that is killed in a round with `ON_ALL_INTERFACES` is missed after this time."""
ON_ALL_INTERFACES = (
    '<General><Interfaces><NetworkInterface name="lo" multicast="true"/>'
    '<NetworkInterface name="wire" presence_required="false"/></Interfaces></General>'
    f"<Discovery><LeaseDuration>{LEASE_S}s</LeaseDuration><SPDPInterval>1s</SPDPInterval>"
    '<ParticipantIndex>auto</ParticipantIndex><Peers><Peer address="127.0.0.1" PruneDelay="inf"/>'
    "</Peers></Discovery><Tracing><OutputFile>/dev/null</OutputFile></Tracing>"
)
"""Makes a node work on every interface including loopback, as a Fast DDS node does.

By default a Cyclone node uses one interface, and stops working when that loses its address.
"""
DEFAULT_BUFFERS = '<Internal><SocketReceiveBufferSize max="208KiB"/></Internal>'
"""Limits one process as Linux's default `net.core.rmem_max` limits all."""


def declare(name: str, /, **fields: object) -> Any:
    """Return the class of a DDS type."""
    from cyclonedds import idl

    return dataclass(idl.make_idl_struct("Message", name, fields))


def _header() -> dict[str, object]:
    from cyclonedds.idl.types import int32

    return {"sec": int32, "nanosec": int32, "frame_id": str}


def image_type() -> Any:
    """Return `CompressedImage`, with text as its data.

    A string has the layout of a sequence of octets that ends in NUL, and is encoded faster.
    """
    return declare("sensor_msgs::msg::dds_::CompressedImage_", **_header(), format=str, data=str)


def diagnostic_types() -> tuple[Any, Any]:
    """Return `DiagnosticArray` and `DiagnosticStatus`, whose `values` is an empty list's length."""
    from cyclonedds.idl.types import byte, sequence, uint32

    package = "diagnostic_msgs::msg::dds_"
    texts = dict.fromkeys(("name", "message", "hardware_id"), str)
    status = declare(f"{package}::DiagnosticStatus_", level=byte, **texts, values=uint32)
    items = sequence[status]  # type: ignore[type-arg, valid-type]
    return declare(f"{package}::DiagnosticArray_", **_header(), status=items), status
