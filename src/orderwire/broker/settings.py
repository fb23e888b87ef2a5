"""The configuration of one broker."""

import msgspec

from orderwire.base import NS_PER_S
from orderwire.broker.consumer_groups.group_model import GroupSettings
from orderwire.broker.flush import Flush
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.transactions.model import TransactionSettings


class BrokerSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one broker."""

    node_id: int = 1
    """The broker's number in the cluster."""
    rack: str | None = None
    """Its failure domain. The replicas of a new partition are spread over racks."""
    one_replica_per_rack: bool = False
    """Leave a partition short of replicas rather than put two of them in one rack."""
    flush: Flush = Flush.GROUP
    """When produce requests and offset commits are answered."""
    topics: TopicSettings = TopicSettings()
    """Defaults and limits of topics."""
    groups: GroupSettings = GroupSettings()
    """Limits and delays of consumer groups."""
    transactions: TransactionSettings = TransactionSettings()
    """Limits of transactions."""
    retention_check_ns: int = 30 * NS_PER_S
    """The interval between retention checks."""
    checkpoint_ns: int = 60 * NS_PER_S
    """With flush=none: the interval between the syncs that keep recovery short."""
    scrub_bytes_per_s: int = 4 << 20
    """The rate at which stored records are checked for corruption; 0 disables scrubbing."""
    scrub_pause_ns: int = 3_600 * NS_PER_S
    """The pause between two scrubbing passes."""
    cleaner_interval_ns: int = 15 * NS_PER_S
    """How often the cleaner looks for partitions to compact."""
    cleaner_keys_max: int = 12_000_000
    """Distinct keys in one compaction pass; each takes about 21 bytes of memory."""
    replication: int = 3
    """In a cluster: the default replication factor. With fewer brokers, the missing replicas are
    added as brokers join."""
    allow_single_member: bool = False
    """Let a cluster with no other known broker create topics below the default
    `min.insync.replicas`.  A topic's own setting is always enforced."""
    preferred_after_ns: int = 30 * NS_PER_S
    """In a cluster: how long a preferred replica must be in sync before it becomes leader again.
    With 0, that happens only on request."""
    group_partitions: int = 4
    """In a cluster: the partitions of an internal topic, each with one coordinator."""
    commit_wait_ns: int = 30 * NS_PER_S
    """In a cluster: how long a request waits for its coordinator's records to be committed."""
    produce_wait_max_ns: int = 300 * NS_PER_S
    """Longest a produce request waits for replicas, whatever the client allows."""
    redirect_ns: int = 300 * NS_PER_S
    """How long a consumer that returns after a redirect is served without another. The default
    matches how long clients cache metadata."""
    fetch_bytes_max: int = 64 << 20
    """Most record bytes in one fetch response, whatever the client asks for."""
    fetch_wait_max_ns: int = 60 * NS_PER_S
    """Longest a fetch is parked, whatever the client asks for."""
    fetch_partitions_max: int = 10_000
    """Most partitions in one fetch request."""
