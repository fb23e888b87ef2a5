"""The per-message work of writers and readers, typed for compilation.

A *burst* consists of consecutive writes of one ordering domain, on any topics, which are ordered
and sent together. The first write after a pause is sent at once. Later ones wait until the burst is
full or 1 ms old, a message arrives, or the writer pauses. Each message keeps its own number,
timestamp and trace events.

A burst may be sent after its writes have returned. If that fails, its messages count as
`unconfirmed`, and the domain's next `write`, `drain` or `flush` raises `LocalProtocolError`.
"""
