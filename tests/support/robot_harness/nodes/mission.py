"""The robot's action: a client that sends one goal after another, and its server."""

from action_msgs.msg import GoalStatusArray
from rclpy.action import ActionClient, ActionServer
from robot_harness.layout import ACTION, FEEDBACK_HERTZ
from robot_harness.nodes.values import Signal
from robot_msgs.action import Navigate

FEEDBACK = f"{ACTION}/_action/feedback"
STATUS = f"{ACTION}/_action/status"
FEEDBACKS_PER_GOAL = 10
STATES_PER_GOAL = 3


class Mission:
    period_s = 1 / FEEDBACK_HERTZ

    def __init__(self, server, client, random):
        self._server = ActionServer(
            server, Navigate, ACTION, self._succeed, handle_accepted_callback=self._accept
        )
        self._client = ActionClient(client, Navigate, ACTION)
        self._feedback_log = server.witness(FEEDBACK, Navigate.Impl.FeedbackMessage)
        self._status_log = server.witness(STATUS, GoalStatusArray)
        self._signal = Signal(Navigate.Feedback, random)
        self._goal = None
        self._goals = 0
        self._feedbacks = 0

    def step(self):
        if self._goal is not None:
            self._signal.advance(0)
            self._goal.publish_feedback(self._signal.message)
            self._feedbacks += 1
            if self._feedbacks % FEEDBACKS_PER_GOAL == 0:
                self.finish()
        elif self._is_idle():
            self._goals += 1
            self._client.send_goal_async(Navigate.Goal())

    def finish(self):
        """Complete the current goal, and return whether all its messages are in the journal."""
        if self._goal is not None:
            self._goal.execute()
            self._goal = None
        return self._is_idle()

    def _is_idle(self):
        has_states = self._status_log.count == STATES_PER_GOAL * self._goals
        return has_states and self._feedback_log.count == self._feedbacks

    def _accept(self, goal):
        self._goal = goal

    def _succeed(self, goal):
        goal.succeed()
        return Navigate.Result()
