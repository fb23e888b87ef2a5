"""Computes in one process what Spark's job for discovery pairs returns."""

import pyarrow as pa

from orderwire.audit.batch.discovery_audit import DiscoveryInput, read_share
from orderwire.audit.batch.source import TraceSource
from orderwire.audit.kernels.discovery_measures import PAIRS
from orderwire.audit.kernels.discovery_share import pairs_of_share


def discovery_pairs(source: TraceSource, domain: DiscoveryInput) -> pa.Table:
    """Return when each participant first listed each other one: rows of `PAIRS`, sorted."""
    tables = [
        pairs_of_share(read_share(source, share, domain.assumed, domain.lives), domain.facts)
        for share in domain.shares
    ]
    return pa.concat_tables([PAIRS.empty_table(), *tables]).sort_by(
        [(name, "ascending") for name in ("process", "boot_ns", "of", "of_boot_ns")]
    )
