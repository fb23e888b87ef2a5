"""A process with many open files can start and watch child processes."""

import os
import resource
from contextlib import ExitStack
from pathlib import Path

from orderwire.server.broker import BrokerProcess


def test_broker_starts_with_descriptors_beyond_the_range_of_select(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2_048), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for _ in range(1_024):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        with BrokerProcess.start(tmp_path / "data") as broker:
            assert broker.stop() == 0
