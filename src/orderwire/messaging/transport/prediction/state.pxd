from libc.stdint cimport int64_t

# A number that a peer chooses is an object, because it may not fit.

cdef class FlowState:
    cdef public int64_t _unpolled, _sends, _poll_at
    cdef public bint blocked
    cdef public object window, send_at, newest, _pace_ns, _overloaded_until

cdef class OutboundState:
    cdef public int64_t payload_bytes_max, next_number, next_to_send, settled, last_burst
    cdef public int64_t bytes_in_flight, flight_cost, packed_extra_samples, sent_extra_samples
    cdef public int64_t heartbeats, expired_heartbeats, heartbeat_pause_ns, steady_pause_ns
    cdef public int64_t last_sent_at, lossy_until, unpolled_cost, poll_at, _steady_max_ns
    cdef public int64_t _last_data_at, _interval_ns
    cdef public list open
    cdef public FlowState flow
    cdef public object queue, sent_packets, stream, last_deadline

cdef class InboundState:
    cdef public int64_t unreported_datagrams, unreported_bytes
    cdef public list gaps
    cdef public dict assemblies
    cdef public object expected, extra_samples, received

cdef class RoundTripState:
    cdef public int64_t unanswered, due_at

cdef class LinkState:
    cdef public int64_t flight_cost, wake_at, last_received_at, window, _peer_window
    cdef public dict lanes
    cdef public RoundTripState trip
    cdef public object peer, session, peer_session, local, clock_offset_ns

cdef class LaneBase:
    cdef public int64_t notice_credit, repairing_until, lead_max
    cdef public bint awaited, paused, report_now
    cdef public bytes encoded_way
    cdef public LinkState link
    cdef public OutboundState outbound
    cdef public InboundState inbound
    cdef public object receiver, counters

cdef class HostState:
    cdef public bint applying
    cdef public object now
