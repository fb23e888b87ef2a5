# The structures mirror the layouts in receiver.py.
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, memset

cdef enum:
    DATA = 2  # SDK_DATA
    PACKET_AT = 48
    PREFIX_AT = 8
    ENTITY_AT = 12
    SLOT_PAIRS = 32749
    TAKE_MAX = 8192
    ANY_STATE = 127

cdef struct Fragment:
    uint8_t *message
    uint8_t unused[16]
    uint16_t submessage_at, payload_at, key_at

cdef struct Serdata:
    uint8_t unused[64]
    uint8_t *data
    size_t size

cdef struct Numbering:
    uint32_t entity, high, low

cdef struct Writer:
    uint32_t guid[4]
    int64_t sequence, with_data, arrived, missing, disposals

cdef struct Trailer:
    uint32_t guid[4]
    uint8_t key_size
    char key_hash[23]
    int64_t sequence, arrived, missing

cdef struct Info:
    uint32_t states[3]
    uint8_t has_data
    int64_t timestamp
    uint64_t instance, writer
    uint32_t ranks[5]

ctypedef int (*Take)(int, Serdata **, uint32_t, Info *, uint32_t) noexcept nogil
ctypedef void (*Free)(Serdata *) noexcept nogil
ctypedef Serdata *(*FromSer)(void *, int, Fragment *, size_t) noexcept nogil

cdef struct Operations:
    void *standard[17]
    FromSer copy, callback
    Writer **slots
    int64_t *disposals

cdef struct Sertype:
    void *unused
    Operations *operations

cdef inline Serdata *_from_ser(
    Sertype *sertype, int kind, Fragment *fragment, size_t size
) noexcept nogil:
    cdef Operations *operations = sertype.operations
    cdef uint8_t *packet = fragment.message + <size_t>PACKET_AT
    cdef Numbering numbering
    cdef Trailer trailer

    memcpy(&numbering, packet + fragment.submessage_at + <size_t>ENTITY_AT, sizeof(Numbering))
    memset(&trailer, 0, sizeof(Trailer))
    memcpy(trailer.guid, packet + <size_t>PREFIX_AT, 3 * sizeof(uint32_t))
    trailer.guid[3] = numbering.entity
    trailer.sequence = <int64_t>numbering.high << 32 | numbering.low

    cdef uint32_t mixed = trailer.guid[0] ^ trailer.guid[1] ^ trailer.guid[2] ^ trailer.guid[3]
    cdef Writer **pair = operations.slots + 2 * (mixed % <uint32_t>SLOT_PAIRS)
    cdef Writer *writer = pair[0]
    if writer != NULL and memcmp(writer.guid, trailer.guid, sizeof(trailer.guid)):
        writer = pair[1]
    if (
        kind != DATA
        or fragment.key_at
        or writer == NULL
        or memcmp(writer.guid, trailer.guid, sizeof(trailer.guid))
        or trailer.sequence != writer.sequence + 1
    ):
        return operations.callback(sertype, kind, fragment, size)

    cdef Serdata *serdata = operations.copy(sertype, kind, fragment, size + sizeof(Trailer))
    if serdata == NULL:
        return NULL
    serdata.data[1] = packet[fragment.payload_at + 1]  # the byte order
    writer.sequence = writer.with_data = trailer.sequence
    writer.disposals = operations.disposals[0]
    writer.arrived += 1
    trailer.arrived = writer.arrived
    trailer.missing = writer.missing
    memcpy(serdata.data + size, &trailer, sizeof(Trailer))
    return serdata

cdef inline size_t _from_ser_address() noexcept:
    return <size_t>&_from_ser

cdef inline int _take(size_t take_at, int reader, size_t serdata_at, size_t infos_at) noexcept:
    cdef Take take = <Take>take_at
    cdef int count = take(reader, <Serdata **>serdata_at, TAKE_MAX, <Info *>infos_at, ANY_STATE)
    return count if count > 0 else 0

cdef inline list _unpack(size_t serdata_at, size_t infos_at, size_t count, size_t free_at):
    cdef Serdata *serdata
    cdef Info *info
    cdef Trailer trailer
    cdef size_t index, size
    cdef uint64_t halves[2]
    cdef uint64_t handle
    cdef list taken = []
    for index in range(count):
        serdata = (<Serdata **>serdata_at)[index]
        info = <Info *>infos_at + index
        if info.has_data:
            size = serdata.size - sizeof(Trailer)
            memcpy(&trailer, serdata.data + size, sizeof(Trailer))
            guid = (<char *>trailer.guid)[:sizeof(trailer.guid)]
            key_hash = trailer.key_hash[:trailer.key_size]
            label = guid, key_hash, trailer.sequence, trailer.arrived, trailer.missing
            memcpy(halves, trailer.guid, sizeof(halves))
            handle = halves[0] * <uint64_t>0x9E3779B97F4A7C15ULL + halves[1]  # see `handle_of`
            taken.append(((<char *>serdata.data)[:size], handle, info.timestamp, label))
        (<Free>free_at)(serdata)
    return taken
