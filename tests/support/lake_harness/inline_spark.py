"""Runs the tasks of a typed ingest in this process, for tests that make thousands of batches."""

import pickle
import sys
from types import SimpleNamespace


class _Broadcast:
    def __init__(self, value):
        self.value = value

    def destroy(self):
        self.value = None


class _Context:
    master, defaultParallelism = "local[2]", 2
    pythonExec = sys.executable

    def __init__(self):
        self.environment, self._properties = {}, {}

    def getLocalProperty(self, name):
        return self._properties.get(name)

    def setLocalProperty(self, name, value):
        self._properties[name] = value

    def broadcast(self, value):
        return _Broadcast(value)

    def parallelize(self, items, _slices):
        def run(task):
            return [_sent(_sent(task)(_sent(item))) for item in items]

        return SimpleNamespace(map=lambda task: SimpleNamespace(collect=lambda: run(task)))


def _sent(value):
    return pickle.loads(pickle.dumps(value))


def inline_spark():
    """Return a stand-in for a session. It has no DataFrames, so no transforms."""
    return SimpleNamespace(_jsc=None, sparkContext=_Context())
