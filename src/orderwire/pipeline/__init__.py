"""The data pipeline on Apache Spark: source, lake, ingest, audit, metrics, count.

Names are imported on first use, because Spark's workers import this package for every task.
`ingest` is a module; its function for raw records is `ingest.ingest`.
"""

import importlib
from typing import TYPE_CHECKING, Any

from orderwire.kernel.extras import optional_imports

if TYPE_CHECKING:
    from orderwire.pipeline.account.frames import gaps
    from orderwire.pipeline.account.lakes import find_gaps
    from orderwire.pipeline.account.report import Assumption, Coverage, Gap, GapReport
    from orderwire.pipeline.audit.follow import FollowedAudit, RunUpdate, follow_audit
    from orderwire.pipeline.bags.ingest import FilesIngested, ingest_files
    from orderwire.pipeline.causality.query import causes
    from orderwire.pipeline.errors import (
        DataLossError,
        DeadLetterLimitError,
        LakeError,
        OptionError,
        PipelineError,
        TopicChangedError,
    )
    from orderwire.pipeline.fleet.ingest import FleetIngested, ingest_fleet
    from orderwire.pipeline.ingest import (
        Ingested,
        Recovery,
        TopicSource,
        follow_ingest,
        start_ingest,
    )
    from orderwire.pipeline.ingestion.progress import Progress
    from orderwire.pipeline.lake import Lake
    from orderwire.pipeline.order.queries import causal_future, causal_past, replay_order
    from orderwire.pipeline.queries.alignment import align
    from orderwire.pipeline.session import SessionSettings, spark_session
    from orderwire.pipeline.storage.maintenance import optimize, repair, status, vacuum
    from orderwire.pipeline.storage.upkeep import Maintenance
    from orderwire.pipeline.typed.ingest import TableIngested, ingest_table

__all__ = [
    "Assumption",
    "Coverage",
    "DataLossError",
    "DeadLetterLimitError",
    "FilesIngested",
    "FleetIngested",
    "FollowedAudit",
    "Gap",
    "GapReport",
    "Ingested",
    "Lake",
    "LakeError",
    "Maintenance",
    "OptionError",
    "PipelineError",
    "Progress",
    "Recovery",
    "RunUpdate",
    "SessionSettings",
    "TableIngested",
    "TopicChangedError",
    "TopicSource",
    "align",
    "causal_future",
    "causal_past",
    "causes",
    "find_gaps",
    "follow_audit",
    "follow_ingest",
    "gaps",
    "ingest_files",
    "ingest_fleet",
    "ingest_table",
    "optimize",
    "repair",
    "replay_order",
    "spark_session",
    "start_ingest",
    "status",
    "vacuum",
]
_MODULES = (
    "errors",
    "lake",
    "storage.maintenance",
    "storage.upkeep",
    "ingestion.progress",
    "account.report",
    "account.lakes",
    "session",
    "account.frames",
    "ingest",
    "typed.ingest",
    "order.queries",
    "bags.ingest",
    "fleet.ingest",
    "audit.follow",
    "queries.alignment",
    "causality.query",
)
"""Where the names are defined. Those that need no Spark come first."""


def __getattr__(name: str) -> Any:
    for module in _MODULES if name in __all__ else ():
        with optional_imports("spark"):
            found = getattr(importlib.import_module(f"{__name__}.{module}"), name, None)
        if found is not None:
            return found
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
