"""Sparkplug B as a payload format."""

from collections.abc import Collection, Container

import pyarrow as pa

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.formats.fixed import Expanded, FixedColumns
from orderwire.pipeline.decoding.formats.sparkplug.rows import METRIC, MetricRows
from orderwire.pipeline.decoding.formats.sparkplug.store import read_lifecycles, read_shared
from orderwire.pipeline.log.client import TopicClient
from orderwire.records.sparkplug import REORDER_S


class Sparkplug(FixedColumns):
    """Decodes Sparkplug B messages to one row per metric.

    A metric's name and type may be only in its node's birth.
    """

    columns = METRIC
    libraries = ("google.protobuf",)
    needs_context = True
    context_delay_s = REORDER_S

    @classmethod
    def read_contexts(
        cls, client: TopicClient, folder: Location, topics: Collection[str], shared: Container[str]
    ) -> dict[str, MetricRows]:
        """Return each topic's decoder, with the births so far. They are saved in the folder."""
        own = read_lifecycles(client, folder, (each for each in topics if each not in shared))
        return {
            topic: MetricRows(own[topic])
            if topic in own
            else MetricRows(None, read_shared(client, folder, topic))
            for topic in topics
        }

    def expand(self, records: pa.RecordBatch) -> Expanded:
        """See `FixedColumns.expand`."""
        metric_rows: MetricRows = self.contexts[records["topic"][0].as_py()]
        return metric_rows(records)
