"""Injects disk faults into brokers, and checks each on its own topic and groups.

The values of `--fault` are:

- `corrupt-one`, `shorten-one`: A bit flips, up to 80 bytes are overwritten, or a segment is cut
  short on one replica, which may be the only one.
- `corrupt-apart`, `shorten-apart`: The same on all three replicas, each at another batch.
- `corrupt-same`, `shorten-same`: The same on all three replicas, at the same batch.
- `no-space`: One broker's file system has no free block. In half of the rounds its writes also fail
  with `ENOSPC`.
- `hung-sync`: No `fsync` or `fdatasync` of one broker returns.
- `lag-no-space`: A replica falls behind on a full disk, and then one or both of the others restart.
  They must serve every record, and so must that replica once it has rejoined the ISR.

Files are damaged while their brokers run, or after a clean stop or a kill. Sometimes an index,
producer state, epoch or checkpoint file is damaged too. After a kill, one replica keeps its last
batch. Full and hung disks are simulated with strace, on a broker that leads one partition and
follows another.
"""
