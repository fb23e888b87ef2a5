"""Seeded messages of any type, with sensor noise."""

import array
import math
from functools import partial

from builtin_interfaces.msg import Time
from robot_harness.nodes.journal import field_value, fields, message_class, to_dict
from rosidl_parser import definition as idl

LENGTHS = {
    "Image.data": 320 * 240,
    "JointState.effort": 0,
    "LaserScan.intensities": 0,
    "LaserScan.ranges": 360,
    "OccupancyGrid.data": 50 * 50,
    "Path.poses": 20,
    "PointCloud2.data": 4096,
}
"""Every other sequence has two items."""
CONSTANTS = {
    "Bool.data": False,
    "DiagnosticStatus.level": b"\0",
    "Heartbeat.heartbeat_period": 0.125,
    "Heartbeat.heartbeat_timeout": 4.0,
    "Image.encoding": "mono8",
    "Image.height": 240,
    "Image.step": 320,
    "Image.width": 320,
}


def hd_constants():
    """Return those of a black 1080p frame, which is large in DDS and small on the uplink."""
    size = {"Image.height": 1080, "Image.width": 1920, "Image.step": 3 * 1920}
    data = array.array("B", bytes(1080 * 3 * 1920))
    return CONSTANTS | size | {"Image.encoding": "rgb8", "Image.data": data}


class Signal:
    """One publisher's message and its journal entry, which `advance` changes together.

    Times, floats, and sequences of floats or bytes are new in each message. Text, integers and
    arrays of a fixed size, such as covariances, differ only between publishers.
    """

    def __init__(self, kind, random, constants=CONSTANTS):
        self._random = random
        self._constants = constants
        self._noisy = []
        self._times = []
        self.message = self._create(kind)
        self.entry = to_dict(self.message)
        self._find_changing(self.message, self.entry)

    def advance(self, now_ns):
        seconds, nanoseconds = divmod(now_ns, 10**9)
        for stamp, entry in self._times:
            stamp.sec = entry["sec"] = seconds
            stamp.nanosec = entry["nanosec"] = nanoseconds
        for message, entry, name, slot, generate in self._noisy:
            value = generate()
            setattr(message, name, value)
            if type(value) is not float:
                value = field_value(value, slot, is_top=message is self.message)
            entry[name] = value

    def _create(self, kind):
        message = kind()
        for name, slot in fields(kind):
            setattr(message, name, self._value(slot, f"{kind.__name__}.{name}"))
        return message

    def _value(self, slot, label):
        if label in self._constants:
            return self._constants[label]
        if isinstance(slot, idl.Array):
            diagonal = math.isqrt(slot.size) + 1
            return [0.0 if index % diagonal else self._single() for index in range(slot.size)]
        if isinstance(slot, idl.AbstractSequence):
            return [self._value(slot.value_type, label) for _ in range(LENGTHS.get(label, 2))]
        if isinstance(slot, idl.NamespacedType):
            return self._create(message_class("/".join(slot.namespaced_name())))
        if isinstance(slot, idl.AbstractString):
            return f"{label.partition('.')[2]} n°{self._random.randrange(2000)}"
        if slot.typename in ("float", "double"):
            return self._single()
        if slot.typename == "boolean":
            return self._random.random() < 0.5
        bits = int(slot.typename.partition("int")[2])
        lowest = 0 if slot.typename.startswith("u") else -(1 << bits - 1)
        return lowest + self._random.getrandbits(bits)

    def _find_changing(self, message, entry):
        if isinstance(message, Time):
            self._times.append((message, entry))
            return
        for name, slot in fields(type(message)):
            value = getattr(message, name)
            if f"{type(message).__name__}.{name}" in self._constants:
                continue
            if isinstance(slot, idl.NamespacedType):
                self._find_changing(value, entry[name])
            elif isinstance(getattr(slot, "value_type", None), idl.NamespacedType):
                for item, item_entry in zip(value, entry[name], strict=True):
                    self._find_changing(item, item_entry)
            elif generate := self._generator(value, slot):
                self._noisy.append((message, entry, name, slot, generate))

    def _generator(self, value, slot):
        if isinstance(value, float):
            if slot.typename == "float":
                return self._single
            return partial(self._random.uniform, value, value + 0.01)
        if isinstance(value, array.array) and value.typecode == "B":
            return lambda: array.array("B", self._random.randbytes(len(value)))
        if isinstance(value, array.array) and value.typecode in "fd":
            return partial(self._readings, value.typecode, len(value))
        return None

    def _readings(self, typecode, count):
        readings = array.array(typecode, [self._single() for _ in range(count)])
        if count == LENGTHS["LaserScan.ranges"]:  # one beam has no echo, and one is invalid
            readings[self._random.randrange(count)] = math.inf
            readings[self._random.randrange(count)] = math.nan
        return readings

    def _single(self):
        """Return a number that a float32 holds exactly."""
        return self._random.getrandbits(14) / 256 - 16
