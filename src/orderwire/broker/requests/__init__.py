"""Kafka request handlers, one per API: each turns a decoded request into a response."""

from collections.abc import Callable, Mapping

from orderwire.base import Instant
from orderwire.broker.replies import Outcome, Reply, Request
from orderwire.broker.requests import (
    access,
    cluster,
    configs,
    consumer_protocol,
    elections,
    groups,
    offsets,
    produce,
    reassignments,
    stream_search,
    topics,
    transaction_admin,
    transactions,
)
from orderwire.broker.requests.admin import client_quotas, log_dirs, topic_partitions
from orderwire.broker.requests.cluster import unsupported_version
from orderwire.broker.state import BrokerState
from orderwire.kafka.apis import ApiKey

__all__ = ["HANDLERS", "Handler", "unsupported_version"]

Handler = Callable[[BrokerState, Request, Instant], Reply | Outcome]

HANDLERS: Mapping[int, Handler] = {
    ApiKey.PRODUCE: produce.produce,
    ApiKey.FETCH: stream_search.fetch_or_search,
    ApiKey.LIST_OFFSETS: offsets.list_offsets,
    ApiKey.METADATA: cluster.metadata,
    ApiKey.OFFSET_COMMIT: groups.offset_commit,
    ApiKey.OFFSET_FETCH: groups.offset_fetch,
    ApiKey.FIND_COORDINATOR: cluster.find_coordinator,
    ApiKey.JOIN_GROUP: groups.join_group,
    ApiKey.HEARTBEAT: groups.heartbeat,
    ApiKey.LEAVE_GROUP: groups.leave_group,
    ApiKey.SYNC_GROUP: groups.sync_group,
    ApiKey.DESCRIBE_GROUPS: groups.describe_groups,
    ApiKey.LIST_GROUPS: groups.list_groups,
    ApiKey.CONSUMER_GROUP_HEARTBEAT: consumer_protocol.consumer_group_heartbeat,
    ApiKey.CONSUMER_GROUP_DESCRIBE: consumer_protocol.consumer_group_describe,
    ApiKey.OFFSET_DELETE: groups.offset_delete,
    ApiKey.TXN_OFFSET_COMMIT: groups.txn_offset_commit,
    ApiKey.SASL_HANDSHAKE: access.sasl_handshake,
    ApiKey.SASL_AUTHENTICATE: access.sasl_authenticate,
    ApiKey.API_VERSIONS: cluster.api_versions,
    ApiKey.CREATE_TOPICS: topics.create_topics,
    ApiKey.DELETE_TOPICS: topics.delete_topics,
    ApiKey.DELETE_RECORDS: offsets.delete_records,
    ApiKey.INIT_PRODUCER_ID: cluster.init_producer_id,
    ApiKey.OFFSET_FOR_LEADER_EPOCH: offsets.offset_for_leader_epoch,
    ApiKey.ADD_PARTITIONS_TO_TXN: transactions.add_partitions,
    ApiKey.ADD_OFFSETS_TO_TXN: transactions.add_offsets,
    ApiKey.END_TXN: transactions.end_transaction,
    ApiKey.WRITE_TXN_MARKERS: transaction_admin.write_markers,
    ApiKey.DESCRIBE_PRODUCERS: transaction_admin.describe_producers,
    ApiKey.DESCRIBE_TRANSACTIONS: transaction_admin.describe_transactions,
    ApiKey.LIST_TRANSACTIONS: transaction_admin.list_transactions,
    ApiKey.DESCRIBE_CONFIGS: configs.describe_configs,
    ApiKey.CREATE_PARTITIONS: topics.create_partitions,
    ApiKey.DELETE_GROUPS: groups.delete_groups,
    ApiKey.ELECT_LEADERS: elections.elect_leaders,
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: reassignments.alter_reassignments,
    ApiKey.LIST_PARTITION_REASSIGNMENTS: reassignments.list_reassignments,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: configs.incremental_alter_configs,
    ApiKey.ALTER_CONFIGS: configs.incremental_alter_configs,
    ApiKey.LIST_CONFIG_RESOURCES: configs.list_config_resources,
    ApiKey.DESCRIBE_CLIENT_QUOTAS: client_quotas.describe_client_quotas,
    ApiKey.ALTER_CLIENT_QUOTAS: client_quotas.alter_client_quotas,
    ApiKey.DESCRIBE_LOG_DIRS: log_dirs.describe_log_dirs,
    ApiKey.ALTER_REPLICA_LOG_DIRS: log_dirs.alter_replica_log_dirs,
    ApiKey.DESCRIBE_TOPIC_PARTITIONS: topic_partitions.describe_topic_partitions,
    ApiKey.DESCRIBE_CLUSTER: cluster.describe_cluster,
    ApiKey.DESCRIBE_ACLS: access.describe_acls,
    ApiKey.CREATE_ACLS: access.create_acls,
    ApiKey.DELETE_ACLS: access.delete_acls,
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: access.describe_users,
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: access.alter_users,
}
"""The handler for each API key."""
