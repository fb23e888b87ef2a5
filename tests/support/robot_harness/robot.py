"""The reference robot: 25 rclpy nodes in four processes, with 200 topics of 30 types.

At the rate 1 it publishes 2,000 messages per second and a camera's frames. It needs a bridge that
reads all topics. `layout` lists the nodes, and `nodes.journal` records their output.
"""

import time

from polling import DEADLINE_S
from robot_harness import jazzy, layout

TOOL_INTERVAL_S = 60
SUBSCRIBERS = ("subscriber", "newcomer", "neighbour")
"""Fast DDS nodes that started with different addresses do not find each other, hence two."""


class Robot:
    def __init__(self, host, journal, rate=1.0, domain=1):
        """`host` is a network namespace, and `journal` a new folder."""
        self.processes = {}
        self.failed = []
        """Processes that completed their journal, but lacked an acknowledgement or hung."""
        self._host = host
        self._journal = journal
        self._rate = rate
        self._domain = domain

    def start_base(self):
        self.start("base")

    def start_rest(self, *others):
        self.start("sensors", "navigation", "arm", *others)
        self.command("settle")

    def drive(self, seconds):
        """Update the arm after a third of the time, and press the e-stop after two thirds."""
        self.cruise(seconds / 3)
        self.update_arm()
        self.cruise(seconds / 3)
        self.command("press")
        self.cruise(seconds / 3)
        self.command("release")

    def update_arm(self):
        """Restart the arm's nodes with the second version of their message type."""
        self.end("arm")
        self.start("arm", version=2)

    def end(self, *names):
        self.command("halt", names)
        self._end(*names)

    def kill(self, name):
        """End a process without a goodbye, once its journal is complete. Return the time."""
        self.command("halt", [name])
        process = self.processes.pop(name)
        process.kill()
        process.wait(DEADLINE_S)
        return time.time_ns()

    def replace_subscriber(self, name):
        if name in self.processes:
            self._end(name)
        self.start(name)

    def run_tool(self):
        tool = self._launch("tool", self._journal)
        output, _ = tool.communicate(timeout=DEADLINE_S)
        assert "listed" in output.splitlines(), output

    def halt(self):
        """End all publishing."""
        self.command("halt", [name for name in self.processes if name not in SUBSCRIBERS])

    def stop(self):
        """Halt, and end the nodes. The base stays, because an empty domain counts as a gap."""
        self.halt()
        self._end(*(name for name in self.processes if name not in ("base", *SUBSCRIBERS)))

    def shut_down(self):
        self._end(*self.processes)

    def cruise(self, seconds):
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            self.run_tool()
            time.sleep(min(TOOL_INTERVAL_S, max(0, end_s - time.monotonic())))

    def _launch(self, module, *arguments, version=1):
        python = ["env", f"ROS_DOMAIN_ID={self._domain}", *jazzy.python(version)]
        return self._host.start(*python, "-m", f"robot_harness.nodes.{module}", *arguments)

    def start(self, *names, version=1):
        """Start processes or accessories of the layout, `SUBSCRIBERS` or the `watchdog`."""
        for name in names:
            if name in layout.PROCESSES:
                arguments = "process", name, self._journal, self._rate
            elif name in layout.ACCESSORIES:
                arguments = "process", name, self._journal, 1
            elif name in SUBSCRIBERS:
                arguments = "subscriber", self._journal, name
            else:
                arguments = name, self._journal
            self.processes[name] = self._launch(*arguments, version=version)
        for name in names:
            self._expect(name, "ready")

    def command(self, command, names=("base",)):
        for name in names:
            print(command, file=self.processes[name].stdin, flush=True)
        for name in names:
            self._expect(name, command)

    def _expect(self, name, reply):
        for line in self.processes[name].stdout:
            if line == f"{reply}\n":
                return
            print(line, end="")  # Fast DDS logs to standard output
        raise AssertionError(f"the process {name} ended before {reply!r}")

    def _end(self, *names):
        for name in names:
            self.processes[name].stdin.close()
            if self.processes.pop(name).wait(DEADLINE_S):
                self.failed.append(name)
