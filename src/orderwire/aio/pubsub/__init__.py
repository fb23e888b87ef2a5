"""The publish/subscribe transport: NACK-based reliability with deadlines, on UDP and TCP.

An `endpoint` has one `link` per peer and one `channel` per ordering domain. A lane is one channel
on one link. It numbers its PDUs from 0 and passes them on in arrival order; a packet is the unit of
retransmission. A PDU is settled once the receiver has it or has declared it lost. Decision numbers
refer to docs/design/decisions.
"""
