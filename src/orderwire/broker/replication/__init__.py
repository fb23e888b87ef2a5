"""Partition replication: leader election, the in-sync replicas (ISR) and the high watermark.

`replica.BrokerReplica` is the base class, and `standby`, `active` and `lanes` implement one mode
each. All are state machines that return `effects` instead of using the network, ZooKeeper or a
clock.

Znodes and JSON keys keep the terms of Seo, Yeo and Oh [S004]:
- original: the partition's leader. Arguments named `office` take its `Leadership`.
- S, `syncStart`: the last committed offset. The high watermark is S + 1.
- E, `syncEnd`: the last offset of the open round.
- round: one exchange in which the ISR replicates and commits the offsets (S, E].

A *member* is a replica in the ISR. Tags such as [S004:4.6] (a section) and [S004:R3] (a rule) cite
docs/design/replication.md, not the paper. [S004:I4] is an invariant in
docs/reference/guarantees.md, and [S004:9.10] a section of docs/design/broker.md.
"""
