"""Opens the trace for `orderwire audit`: a file, a folder, a lake or a topic. Needs no Spark."""

from orderwire.audit.batch.source import ParquetSource, TraceSource, open_source
from orderwire.pipeline.analysis.audit.topic_trace import read_topic
from orderwire.pipeline.analysis.named_source import EVENTS, Named, NamedTopic, named_source
from orderwire.pipeline.storage.lake import Lake


def find_source(source: str | Named) -> TraceSource:
    """Open a trace: a file or folder, a lake or its table `events`, or TOPIC@HOST:PORT.

    Raises TraceError or PipelineError.
    """
    match named_source(source):
        case NamedTopic() as named:
            return read_topic(named.topic, named.client)
        case Lake() as lake:
            return ParquetSource(lake.files(EVENTS), versioned=False)
        case path:
            return open_source(path)
