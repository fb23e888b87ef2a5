"""The publish/subscribe workload of `orderwire chaos`: real participants under seeded faults.

`plan` derives a round's topics, readers and faults from the seed, `run` executes it, and `checker`
defines the rules. After the faults, the members get time to reconnect and catch up, and a late
reader opens on each durable topic. The values of `--fault` are:

- `kill`: A member gets SIGKILL and restarts.
- `overlap`: A member restarts before its old process is killed or closes.
- `stop`, `block`: A member gets SIGSTOP, or its event loop is blocked, for 1 to 40 s.
- `slow-reader`: A member stops taking samples.
- `reopen`: A member replaces its volatile readers several times, while samples are in flight to
  them.
- `fork`: One child keeps a member's descriptors; another writes persistent samples and exits
  without closing.
- `clock`: A member's wall clock steps by up to a day, and its monotonic clock by up to 1 s.
- `cut`: Some pairs of hosts lose their link for 1 to 40 s, sometimes in one direction.
- `loss`, `rate`: 2 to 30 % of all packets are lost; a member sends at 0.2 to 5 Mbit/s.
- `kill-service`, `restart-up`: A broker, the relay or the discovery server is killed; `up` is
  stopped or killed, and restarts.
- `unclean-election`: A replica that lacks acknowledged samples becomes leader while a member is
  stopped.
- `refuse-append`: The brokers refuse a sample in the middle of a burst.
- `add-partitions`: The persistent topics grow to four partitions.
- `stall-broker`: One broker gets SIGSTOP, so that its partitions lag, and a member is killed
  meanwhile.
- `trim-partition`: One partition of each persistent topic loses its records while a member is
  stopped.
- `hold`: During a 30 MB transfer to a slow `Overflow.HOLD` reader, the connection is reset, the
  reader stops for up to 5 s, or both members stop for 12 s.
- `stop-viewer`: One of a camera's two viewers gets SIGSTOP for 40 frames of 1 MB, or 12 of 12 MB.
- `urgent`: Alarms travel in their own ordering domain during a 30 MB transfer to a busy reader.
- `namesake`: Two members of one name write to pattern readers in three orders, one of them after
  earlier traffic. Both run until the round ends.
- `first-write`: New writers write at once to a running reader without `order=`, and then keep their
  event loop busy.
- `overtake`: 20,000 `Unordered` samples follow one of 30 MB. Between hosts, TCP is limited to 300
  kB per second, so that they overtake it.

The last six precede a round's other faults, because their guarantees do not cover kills and long
outages. Other writes pause meanwhile.
"""
