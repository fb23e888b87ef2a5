"""The publish/subscribe transport: NACK-based reliability with deadlines, on UDP and TCP.

An endpoint has a link per peer and a channel per ordering domain. A lane is one channel on one
link. It numbers its PDUs from 0, retransmits them in packets, and passes them on in arrival order.
A PDU is settled once it is received or declared lost. See docs/design/transport.md.
"""
