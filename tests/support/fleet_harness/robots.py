"""Runs all robots: python -m fleet_harness.robots FOLDER RATE [clouds]

It prints the time of their start. A line on standard input has a method of `Player` and its
arguments, and the response is the time that it returns. The end of the input stops the robots.
"""

import asyncio
import gc
import math
import multiprocessing
import select
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
from robot_harness.layout import E_STOP

from fleet_harness.bridge import ROUND_S, replay
from fleet_harness.mirror import Mirror
from fleet_harness.traffic import BRIDGED, JOURNAL, MODEL, Alarm, Journal, feeds

_FORK = multiprocessing.get_context("fork")


class Robot:
    """A bridge in a process of its own."""

    def __init__(self, folder, index, feeds):
        self.rounds = _FORK.Queue()
        self.rounds.cancel_join_thread()  # a failed robot reads no more
        self.results, sender = _FORK.Pipe(duplex=False)

        def run():
            asyncio.run(replay(folder, index, feeds, self.rounds, sender))

        self.process = _FORK.Process(target=run, daemon=True)
        self.process.start()
        sender.close()


class Player:
    """Makes the messages of all robots together, which is several times cheaper."""

    def __init__(self, folder, rate, has_clouds):
        self.journal = Journal(0, rate, has_clouds)
        self._feeds = feeds(self.journal)
        self._counts = [Counter() for _ in self._feeds]
        gc.freeze()
        self._robots = [Robot(folder, index, self._feeds) for index in BRIDGED]
        self._mirror = Mirror(folder)
        self._mirroring = ThreadPoolExecutor(1).submit(self._mirror.run)
        for robot in self._robots:
            robot.results.recv()
        self.journal.start_ns = time.time_ns()
        self._played_ns = self.journal.start_ns - 1

    def play(self):
        """Publish all messages until the end of the input, also after a delay."""
        end_ns = math.inf
        while self._played_ns < end_ns:
            until_ns = self._played_ns + ROUND_S * 10**9
            if end_ns == math.inf and not self._read_input(until_ns):
                end_ns = time.time_ns()
            time.sleep(_seconds_until(until_ns))
            for robot, messages in zip(self._robots, self._take_due(until_ns), strict=True):
                robot.rounds.put((until_ns, messages))

    def stop(self):
        self.journal.end_ns = self._played_ns
        for index in sorted(self.journal.revoked_ns, reverse=True):  # their uploads never end
            process = self._robots.pop(index).process
            assert process.is_alive()
            process.kill()
        for robot in self._robots:
            robot.rounds.put(None)
        delays_s = [robot.results.recv() for robot in self._robots]
        self._mirror.model_has_stopped.set()
        self.journal.late_s = max(*delays_s, self._mirroring.result())
        for feed, counts in zip(self._feeds, self._counts, strict=True):
            self.journal.counts |= {feed.guid(robot): counts[robot] for robot in feed.robots}

    def _read_input(self, until_ns):
        """Return whether it is still open."""
        while select.select([sys.stdin], [], [], _seconds_until(until_ns))[0]:
            line = sys.stdin.readline()
            if not line:
                return False
            method, *arguments = line.split()
            print(getattr(self, method)(*map(int, arguments)), flush=True)
        return True

    def press_e_stop(self, robot):
        """Make the e-stop's next message true, and return its time."""
        [feed] = [each for each in self._feeds if each.writer.topic == E_STOP]
        time_ns = feed.times_ns(feed.robots, feed.counts(self._played_ns) + 1)[robot].item()
        self.journal.alarms.append(Alarm(robot, time_ns))
        return time_ns

    def publish_clouds(self):
        self.journal.clouds_ns = self._played_ns + 1
        return self.journal.clouds_ns

    def note_revocation(self, robot):
        self.journal.revoked_ns[robot] = time.time_ns()
        return self.journal.revoked_ns[robot]

    def _take_due(self, until_ns):
        due = [[] for _ in BRIDGED]
        for index, feed in enumerate(self._feeds):
            robots, numbers = feed.between(feed.counts(self._played_ns), feed.counts(until_ns))
            if not len(robots):
                continue
            times_ns = feed.times_ns(robots, numbers)
            payloads = feed.template.payloads(feed.bodies(times_ns))
            columns = robots.tolist(), numbers.tolist(), times_ns.tolist(), payloads
            self._counts[index].update(robots.tolist())
            mirrored = defaultdict(dict)
            for robot, number, time_ns, payload in zip(*columns, strict=True):
                if robot in BRIDGED:
                    due[robot].append((time_ns, index, payload))
                elif not feed.is_kept:
                    mirrored[number][robot] = time_ns, payload
            for number, messages in mirrored.items():
                self._mirror.messages[f"{feed.guid(MODEL)}:{number}"] = messages
        self._played_ns = until_ns
        return due


def _seconds_until(time_ns):
    return max(0, time_ns / 1e9 - time.time())


def main(folder, rate, has_clouds):
    gc.set_threshold(30_000)  # as in a bridge
    player = Player(folder, rate, has_clouds)
    print(player.journal.start_ns, flush=True)
    player.play()
    player.stop()
    (folder / JOURNAL).write_bytes(msgspec.json.encode(player.journal))


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), "clouds" in sys.argv[3:])
