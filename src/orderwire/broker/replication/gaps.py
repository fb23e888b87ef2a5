"""Make a gap in an idempotent producer's sequence numbers a retriable error.

Clients pipeline requests, so one may be refused during an election and the next accepted. On
OUT_OF_ORDER_SEQUENCE_NUMBER, librdkafka bumps its epoch for all partitions and renumbers its
unacknowledged batches, which duplicates those already stored. On NOT_ENOUGH_REPLICAS it resends
both requests in order. A producer that really dropped a batch bumps its epoch itself. [S004:I5, I9]
"""

from orderwire.broker.log import Refused
from orderwire.kafka.error_codes import ErrorCode


def retriable(refused: Refused) -> Refused:
    """Map a sequence gap to NOT_ENOUGH_REPLICAS; return any other refusal unchanged."""
    if refused.error is not ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER:
        return refused
    return Refused(ErrorCode.NOT_ENOUGH_REPLICAS, refused.message)
