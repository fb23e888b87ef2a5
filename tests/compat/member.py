"""A process that runs one release of Orderwire for `test_mixed_releases.py`.

The test reads attributes and makes calls through pickles on standard input and output. Plain
values are copied, and other objects stay here. Use only what the oldest tested release has.
"""

import logging
import os
import pickle
import queue
import sys
import time
import tomllib
import traceback
from collections.abc import Mapping
from pathlib import Path

import orderwire
from orderwire import sync

DEADLINE_S = float(os.environ["DEADLINE_S"])
PLAIN = (type(None), bool, int, float, str, bytes, tuple, list, dict)


def origin():
    """The version in the project file of each source tree from which a module was imported."""
    modules = [each for name, each in sys.modules.items() if name.split(".")[0] == "orderwire"]
    roots = {each.__file__.rpartition("/src/orderwire/")[0] for each in modules}
    projects = (tomllib.loads(Path(root, "pyproject.toml").read_text()) for root in roots)
    return [project["project"]["version"] for project in projects]


def join(name, certificate=None, **options):
    """Return a participant, and the queue of its (member, reachable) events."""
    events = queue.Queue()
    if certificate:
        options["credentials"] = orderwire.Credentials.load(**certificate)
    options |= {"restarted": False, "on_member": lambda *event: events.put(event)}
    return sync.Participant(name, **options), events


def announced(participant):
    """The topics in the announcements of its peers."""
    return [each.topic for peer in participant.peers() for each in peer.map.endpoints]


def connect_to_all(participant):
    participant._owner.run(participant._inner.connect_to_all)


def write(writer, messages):
    """Write (key, headers, data) tuples without a pause, so that they form bursts."""
    for key, headers, data in messages:
        writer.write(data, key=key, headers=headers, timeout_s=DEADLINE_S)


def fill(writer, size):
    """Write numbered messages until backpressure stops the writer, and return their count."""
    for number in range(2**28 // size):
        try:
            writer.write(bytes(size), key=b"%d" % number, timeout_s=0.2)
        except (TimeoutError, orderwire.BufferFullError):
            return number
    raise AssertionError("the writer met no backpressure")


def take(get, count, fields):
    """Call `get(timeout)` `count` times, and return these fields of each sample."""
    samples = [get(DEADLINE_S) for _ in range(count)]
    rows = [[getattr(sample, field) for field in fields] for sample in samples]
    return [tuple(dict(v) if isinstance(v, Mapping) else v for v in row) for row in rows]


def slow_reader(participant, topic, **options):
    """Start a reader that needs a millisecond per sample. Return a `get` for its samples."""
    samples = queue.Queue()

    def process(sample):
        time.sleep(0.001)
        samples.put(sample)

    participant.reader(topic, callback=process, **options)
    return lambda timeout_s: samples.get(timeout=timeout_s)


def reverse(request):
    if not request.data:
        raise ValueError("nothing to reverse")
    return request.data[::-1]


def serve():
    objects = [sys.modules[__name__]]

    class Requests(pickle.Unpickler):
        def persistent_load(self, number):
            return objects[number]

    class Responses(pickle.Pickler):
        def persistent_id(self, value):
            if type(value) in PLAIN:
                return None
            objects.append(value)
            return len(objects) - 1

    while sys.stdin.buffer.peek():
        target, attribute, arguments, options = Requests(sys.stdin.buffer).load()
        try:
            value = getattr(target, attribute) if attribute else target(*arguments, **options)
            response = value, None
        except Exception:
            response = None, traceback.format_exc()
        Responses(sys.stdout.buffer).dump(response)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    serve()
