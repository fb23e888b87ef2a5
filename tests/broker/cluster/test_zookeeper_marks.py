"""A refused transaction costs only the sync marks of the partition that caused it."""

import asyncio
from unittest.mock import AsyncMock, Mock

from orderwire.broker.cluster.zookeeper_marks import LazyMarks, MultiRefused
from orderwire.broker.replication.effects import SetSync


def test_a_refused_partition_may_have_marks_of_two_epochs():
    refused = MultiRefused.__new__(MultiRefused)
    refused.index = 0
    scope = Mock(usable=False)
    scope.client.multi = AsyncMock(side_effect=[refused, None])
    deposed, other = (Mock(refused=0, learn_sync_start=AsyncMock()) for _ in range(2))
    deposed.sync_operations.side_effect = [None, ["end"]]  # its start is of an ended epoch
    other.sync_operations.return_value = ["both"]
    marks = LazyMarks(scope)
    marks.take(deposed, SetSync(5, None, 1, 1))
    marks.take(deposed, SetSync(None, 9, 2, 1))
    marks.take(other, SetSync(3, 4, 1, 1))
    marks.flush()
    asyncio.run(marks.step())
    scope.client.multi.assert_awaited_with("both")
    other.sync_written.assert_called_once_with(SetSync(3, 4, 1, 1))
    deposed.sync_written.assert_not_called()
