"""The sizes of logs, which librdkafka cannot request."""

from contextlib import closing

from orderwire.kafka.apis import ApiKey
from orderwire.kafka.clients.connection import KafkaConnection, Settings
from orderwire.kafka.generated.describe_log_dirs import DescribeLogDirsRequest
from orderwire.server.console.polling import UnavailableError


def log_sizes(settings: Settings, host: str, port: int) -> dict[tuple[str, int], int]:
    """Return the bytes of each replica on one broker, given librdkafka's properties.

    Blocks. Raises OrderwireError, OSError, ValueError.
    """
    with closing(KafkaConnection(settings, host, port)) as connection:
        response = connection.request(ApiKey.DESCRIBE_LOG_DIRS, 1, DescribeLogDirsRequest(None))
    if not response.results:
        raise UnavailableError("the user lacks the Describe permission on the cluster")
    return {
        (topic.name, each.partition_index): each.partition_size
        for directory in response.results
        for topic in directory.topics
        for each in topic.partitions
        if not each.is_future_key
    }
