"""Runs chaos rounds in a child process.

A transactional producer of librdkafka can hang until its process exits, if its group's coordinator
is killed: https://github.com/confluentinc/librdkafka/issues/5511
"""

import multiprocessing

from orderwire_lab.chaos.run import ChaosRun


def run_chaos(settings, folder):
    """Return the result of a `ChaosRun`."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_run, (settings, folder))


def _run(settings, folder):
    return ChaosRun(settings, folder).run()
