"""Errors between a topic, the lake and a job. Each message names where the error occurred."""

from orderwire.base import LocalProtocolError, OrderwireError

OUT_OF_MEMORY = (
    "Spark's JVM ran out of memory; committed data is kept. Run again with a larger heap, through "
    "ingest's --memory-mib, SessionSettings(memory_mib=…), or spark-submit's --driver-memory and "
    "--executor-memory"
)


class PipelineError(OrderwireError):
    """Base class of the pipeline's errors."""


class OptionError(PipelineError, LocalProtocolError):
    """An option of the source is missing, unknown, or has a value that cannot be used."""


class UnknownTopicError(PipelineError):
    """A subscribed topic, or a partition named in an option, does not exist."""


class DataLossError(PipelineError):
    """Records of the requested range were deleted; with `failOnDataLoss=false` they are skipped."""


class OffsetsWentBackError(DataLossError):
    """A partition ends below an offset that was read before: recreated or truncated."""


class TopicChangedError(DataLossError):
    """The topic is not the one that was ingested: it was recreated or truncated."""


class DeadLetterLimitError(PipelineError):
    """More records are undecodable than the ingest allows. Their batch was not committed."""


class SchemaLookupError(PipelineError):
    """The records' schemas cannot be obtained at present. Their batch was not committed."""


class SchemaLogUnavailableError(SchemaLookupError):
    """The log did not supply the definitions of the records' schemas."""


class RegistryUnavailableError(SchemaLookupError):
    """A schema registry did not respond, or refused a request."""


class TopicAccessError(PipelineError):
    """The broker denies this client access to a topic."""


class InterferenceError(PipelineError):
    """The topic or the table changed under a running ingest. A restart examines both again."""


class BrokerUnavailableError(PipelineError):
    """The brokers, or the leader of a partition, did not respond."""


class BrokerLoginError(BrokerUnavailableError):
    """The brokers did not respond, and the last TLS handshake or login with them failed."""


class ReadStuckError(PipelineError):
    """A read made no progress within the time limit. The records are not necessarily lost."""


class CorruptLogError(ReadStuckError):
    """The brokers refuse to serve offsets until the log is repaired."""


class DecompressionError(PipelineError):
    """A batch of the log cannot be decompressed. Waiting does not change that."""


class SparkMemoryError(PipelineError):
    """Spark's JVM ran out of memory."""


class LakeError(PipelineError):
    """A table of the lake cannot be read or written as requested."""


class LakeLocationError(LakeError, LocalProtocolError):
    """A lake cannot be kept at this location."""


class TableChangedError(LakeError, InterferenceError):
    """A batch's files no longer suit their table, which another program has redefined."""


class WriterConflictError(LakeError):
    """Another writer is ingesting the same topic or using the same checkpoint."""


class FencedError(WriterConflictError):
    """Another ingest has committed first. A restart continues after its commit."""
