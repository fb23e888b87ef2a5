"""Cyclone's types (sertypes) for topics whose samples stay serialised.

The cyclonedds package accepts only typed topics. Each sertype here is a copy of the package's for a
placeholder of one octet, so the rest of a sample is never parsed. It has the peer's type name and
no type information, which makes DDS match by that name.

Two rules follow from Cyclone's source:

- A sertype is complete before Cyclone sees it. `ddsi_sertype_init_props` derives the hashes of the
  type and of its instances from the address of its operations, and equality compares that address.
  Changing it later gives unequal entries one hash, and a table with 33 such entries grows until
  memory runs out (`hopscotch.c`).
- A sertype outlives the domain's threads. Samples point to it without a reference count, and
  another thread frees them later (`ddsi_tkmap.c`). Topics therefore share and reuse sertypes.
"""

import ctypes
import dataclasses
from ctypes import c_char_p, c_size_t, c_uint32, c_uint64, c_void_p
from functools import cache
from typing import Any, NamedTuple

from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.dds.receiver import CONTEXT, OPERATIONS, DdsReceiver, WriterCounters

_CONTAINS_KEY = 1 << 12
_REQUEST_KEY_HASH = 2
"""The flag that makes Cyclone's writers send key hashes."""
_TYPE_OPERATIONS = 14
"""Pointers in `struct ddsi_sertype_ops`."""
_FREE = 2
_TYPE_INFORMATION = (8, 9, 10)
"""The indexes of type_id, type_map and type_info."""


class _Sertype(ctypes.Structure):
    """`struct ddspy_sertype`, which begins with `struct ddsi_sertype`."""

    _fields_ = (
        ("ops", c_void_p),
        ("serdata_ops", c_void_p),
        ("serdata_basehash", c_uint32),
        ("flags", c_uint32),
        ("allowed_data_representation", c_uint32),
        ("type_name", c_char_p),
        ("gv", c_void_p),
        ("flags_refc", c_uint32),
        ("base_sertype", c_void_p),
        ("sizeof_type", c_uint32),
        ("data_type_props", c_uint64),
        ("package_fields", c_uint64 * 19),  # as many as the largest layout has
    )


class _Variant(NamedTuple):
    """What the topics of one sertype have in common. See `DdsReceiver.install`."""

    type_name: str
    keyed: bool
    instances: bool
    gaps: bool
    disposals_at: int


class Sertypes:
    """Creates one participant's topics. It must stay alive until the domain is deleted."""

    def __init__(
        self, library: Any, participant: Any, receiver: DdsReceiver, counters: WriterCounters
    ) -> None:
        self._library = library
        self._participant = participant
        self._receiver = receiver
        self._counters = counters
        self._sertypes: dict[_Variant, _Sertype] = {}
        self._placeholders = {keyed: _placeholder(participant, keyed) for keyed in (False, True)}
        self._referenced: list[Any] = []
        """The tables and callbacks that the sertypes point to."""

    def create_topic(self, profile: Profile, disposals: ctypes.c_int64) -> Any:
        """Return a new `Topic` of the package. Raises its DDSException."""
        from cyclonedds.core import Entity
        from cyclonedds.topic import Topic

        variant = _Variant(
            profile.type_name,
            profile.keyed,
            instances=profile.keyed and profile.exclusive,
            gaps=profile.keyed and profile.durable,
            disposals_at=ctypes.addressof(disposals),
        )
        if variant not in self._sertypes:
            self._sertypes[variant] = self._create(variant, disposals)
        sertype = ctypes.pointer(self._sertypes[variant])
        self._library.ddsi_sertype_ref(sertype)  # a new topic takes over this reference
        qos = listener = sedp_plist = None
        handle = self._library.dds_create_topic_sertype(
            self._participant._ref,
            profile.topic.encode(),
            ctypes.byref(sertype),
            qos,
            listener,
            sedp_plist,
        )
        if handle < 0:
            self._library.ddsi_sertype_unref(sertype)
        topic: Any = Topic.__new__(Topic)
        Entity.__init__(topic, handle)
        topic.data_type = self._placeholders[profile.keyed].data_type
        return topic

    def close(self) -> None:
        """Let Cyclone unregister each sertype with its last topic."""
        for sertype in self._sertypes.values():
            self._library.ddsi_sertype_unref(ctypes.byref(sertype))
        self._referenced += self._sertypes.values()
        self._sertypes.clear()

    def _create(self, variant: _Variant, disposals: ctypes.c_int64) -> _Sertype:
        library = self._library
        sertype = _Sertype()
        original = _sertype_of(library, self._placeholders[variant.keyed])
        ctypes.memmove(
            ctypes.byref(sertype), ctypes.byref(original), self._receiver.layout.sertype_bytes
        )

        type_operations = _copy_table(sertype.ops, _TYPE_OPERATIONS)
        for index in _TYPE_INFORMATION:
            type_operations[index] = None
        # The copy owns only its name. The placeholder owns everything else that it points to.
        type_operations[_FREE] = ctypes.cast(library.ddsi_sertype_fini, c_void_p)
        sample_operations = _copy_table(sertype.serdata_ops, OPERATIONS, CONTEXT)
        callbacks = self._receiver.install(
            library,
            sample_operations,
            self._counters,
            disposals,
            instances=variant.instances,
            gaps=variant.gaps,
        )
        self._referenced += [type_operations, sample_operations, *callbacks]

        library.ddsi_sertype_init_props(
            ctypes.byref(sertype),
            variant.type_name.encode(),
            type_operations,
            sample_operations,
            c_size_t(sertype.sizeof_type),
            c_uint64(sertype.data_type_props),
            c_uint32(sertype.allowed_data_representation),
            c_uint32(_REQUEST_KEY_HASH if variant.instances or variant.gaps else 0),
        )
        return sertype


def domain_address(library: Any, participant: Any) -> int:
    """Return the address of a participant's `struct ddsi_domaingv`."""
    topic = _placeholder(participant, keyed=False)
    return int(_sertype_of(library, topic).gv)


def _sertype_of(library: Any, topic: Any) -> _Sertype:
    sertype = ctypes.POINTER(_Sertype)()
    library.dds_get_entity_sertype(topic._ref, ctypes.byref(sertype))
    return sertype.contents


def _placeholder(participant: Any, keyed: bool) -> Any:
    """Return a topic that never gets a reader or writer."""
    from cyclonedds.topic import Topic

    return Topic(participant, "orderwire_placeholder", _placeholder_type(keyed))


@cache
def _placeholder_type(keyed: bool) -> Any:
    """The package never frees a type, so all participants share these."""
    from cyclonedds.idl import make_idl_struct, types

    data_type: Any = make_idl_struct("Opaque", "Opaque", {"first": types.uint8})
    description = dataclasses.dataclass(data_type).__idl__
    description.fill_type_data()
    if keyed:  # without `instances`, all samples still belong to one
        description.data_type_props |= _CONTAINS_KEY
    return data_type


def _copy_table(address: int, size: int, extra: int = 0) -> Any:
    return (c_void_p * (size + extra))(*(c_void_p * size).from_address(address))
