"""The robot's action: a client that sends one goal after another, and its server."""

from action_msgs.msg import GoalStatusArray
from rclpy.action import ActionClient, ActionServer
from rclpy.task import Future
from robot_harness.layout import ABORTED_GOALS, ACTION, FEEDBACK, FEEDBACK_HERTZ, STATUS
from robot_harness.nodes.values import Signal
from robot_msgs.action import Navigate

FEEDBACKS_PER_GOAL = 10
FEEDBACKS_PER_RETRY = 3
RESULT_S = 2
"""An aborted goal stays in the status until its retry runs, but not until that fails too."""
STATES_PER_GOAL = 3


class Mission:
    period_s = 1 / FEEDBACK_HERTZ
    topics = (FEEDBACK, STATUS)

    def __init__(self, server, client, random):
        self._server = ActionServer(
            server, Navigate, ACTION, self._execute, result_timeout=RESULT_S
        )
        self._client = ActionClient(client, Navigate, ACTION)
        self._feedback_log = server.witness(FEEDBACK, Navigate.Impl.FeedbackMessage)
        self._status_log = server.witness(STATUS, GoalStatusArray)
        self._signal = Signal(Navigate.Feedback, random)
        self._goal = None
        self._outcome = None
        self._goals = 0
        self._feedbacks = 0
        self._feedbacks_at_start = 0
        self._aborts_left = 0

    def abort(self):
        self._aborts_left = ABORTED_GOALS

    def step(self):
        if self._goal is not None:
            self._signal.advance(0)
            self._goal.publish_feedback(self._signal.message)
            self._feedbacks += 1
            limit = FEEDBACKS_PER_RETRY if self._aborts_left else FEEDBACKS_PER_GOAL
            if self._feedbacks - self._feedbacks_at_start >= limit:
                self.finish()
        elif self._is_idle():
            self._goals += 1
            self._feedbacks_at_start = self._feedbacks
            self._client.send_goal_async(Navigate.Goal())

    def finish(self):
        """Complete the current goal, and return whether all its messages are in the journal."""
        if (goal := self._goal) is not None:
            self._goal = None
            self._outcome.set_result(goal.abort if self._aborts_left else goal.succeed)
            self._aborts_left = max(0, self._aborts_left - 1)
        return self._is_idle()

    def _is_idle(self):
        has_states = self._status_log.count == STATES_PER_GOAL * self._goals
        return has_states and self._feedback_log.count == self._feedbacks

    async def _execute(self, goal):
        self._outcome = Future()
        self._goal = goal
        end = await self._outcome
        end()
        return Navigate.Result()
