"""A service with introspection, which its own node calls, so that ROS publishes service events."""

from rclpy.qos import QoSProfile
from rclpy.service_introspection import ServiceIntrospectionState
from robot_harness.layout import DEPTH_SERVICE, SERVICE_EVENTS
from std_srvs.srv import SetBool

EVENTS_PER_CALL = 2


class CalledService:
    period_s = 1
    topics = (SERVICE_EVENTS,)

    def __init__(self, node):
        service = node.create_service(SetBool, DEPTH_SERVICE, self._respond)
        contents = ServiceIntrospectionState.CONTENTS
        service.configure_introspection(node.get_clock(), QoSProfile(depth=10), contents)
        self._client = node.create_client(SetBool, DEPTH_SERVICE)
        self._log = node.witness(SERVICE_EVENTS, SetBool.Event)
        self._calls = 0

    def step(self):
        self._calls += 1
        self._client.call_async(SetBool.Request(data=self._calls % 2 == 0))

    def finish(self):
        """Return whether all events are in the journal."""
        return self._log.count == EVENTS_PER_CALL * self._calls

    def _respond(self, request, _):
        return SetBool.Response(success=request.data, message="n°1")
