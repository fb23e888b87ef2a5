"""The data pipeline on Apache Spark.

Its packages follow the data, and each imports only those before it:

1. `spark`: the session and its jobs.
2. `log`: reading records.
3. `decoding`: payloads to columns.
4. `source` and `storage`: those columns as a DataFrame, or in Delta tables.
5. `sequences`, `journal` and `account`: what has arrived, what is committed, and what is missing.
6. `maintenance` and `views`: merging files and removing old rows; the views of a tag table.
7. `ingestion`: the loop that uses all of these.
8. `erasure`, `queries` and `analysis`: the jobs on a filled lake, and on traces.

Names are imported on first use, because Spark's workers import this package for every task.
The function that ingests raw records once is not exported; it is `ingestion.builtin.ingest`.
"""

import importlib
from typing import TYPE_CHECKING, Any

from orderwire.base.extras import optional_imports

if TYPE_CHECKING:
    from orderwire.pipeline.account.lakes import find_gaps
    from orderwire.pipeline.account.report import Assumption, Coverage, GapReport
    from orderwire.pipeline.analysis.audit.follow import FollowedAudit, RunUpdate, follow_audit
    from orderwire.pipeline.erasure.erase import erase_readings
    from orderwire.pipeline.errors import (
        DataLossError,
        DeadLetterLimitError,
        LakeError,
        OptionError,
        PipelineError,
        TopicChangedError,
    )
    from orderwire.pipeline.ingestion.bags.ingest import FilesIngested, ingest_files
    from orderwire.pipeline.ingestion.builtin import Ingested, follow_ingest, start_ingest
    from orderwire.pipeline.ingestion.fleet.ingest import FleetIngested, ingest_fleet
    from orderwire.pipeline.ingestion.history.ingest import HistoryImported, import_history
    from orderwire.pipeline.ingestion.progress import Progress
    from orderwire.pipeline.ingestion.resume import Recovery
    from orderwire.pipeline.ingestion.topic_source import TopicSource
    from orderwire.pipeline.ingestion.typed.ingest import TableIngested, ingest_table
    from orderwire.pipeline.maintenance.operations import optimize, repair, status, vacuum
    from orderwire.pipeline.maintenance.settings import Maintenance
    from orderwire.pipeline.queries.alignment import align
    from orderwire.pipeline.queries.causality.query import causes
    from orderwire.pipeline.queries.completeness.query import gaps
    from orderwire.pipeline.queries.order.queries import causal_future, causal_past, replay_order
    from orderwire.pipeline.spark.session import SessionSettings, spark_session
    from orderwire.pipeline.storage.lake import Lake
    from orderwire.pipeline.views.frames import read_view
    from orderwire.records.status.gaps import Gap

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
    "HistoryImported",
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
    "erase_readings",
    "find_gaps",
    "follow_audit",
    "follow_ingest",
    "gaps",
    "import_history",
    "ingest_files",
    "ingest_fleet",
    "ingest_table",
    "optimize",
    "read_view",
    "repair",
    "replay_order",
    "spark_session",
    "start_ingest",
    "status",
    "vacuum",
]
_MODULES = (
    "errors",
    "storage.lake",
    "maintenance.operations",
    "maintenance.upkeep",
    "ingestion.progress",
    "account.report",
    "account.lakes",
    "spark.session",
    "ingestion.builtin",
    "ingestion.typed.ingest",
    "queries.order.queries",
    "ingestion.bags.ingest",
    "ingestion.history.ingest",
    "ingestion.fleet.ingest",
    "analysis.audit.follow",
    "queries.alignment",
    "queries.causality.query",
    "queries.completeness.query",
    "erasure.erase",
    "views.frames",
)
"""Where the names are defined. Those that need no Spark come first."""


def __getattr__(name: str) -> Any:
    for module in _MODULES if name in __all__ else ():
        with optional_imports("spark"):
            found = getattr(importlib.import_module(f"{__name__}.{module}"), name, None)
        if found is not None:
            return found
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
