"""A bridge's node graph, fed with discovery events that need no DDS."""

from itertools import count

from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.dds.graph import NodeGraph
from orderwire.recorder.dds.graph_edges import TopicRole
from orderwire.recorder.report import Report
from orderwire.records.node_graph import decode_graph

BOND = "bond::msg::dds_::Status_"
LATCHED = {"map", "tf_static", "amcl_pose", "costmap"}
NAV2 = {
    (1, "/map_server"): ("bond", "bond map"),
    (1, "/amcl"): ("bond map scan initialpose tf tf_static", "bond tf amcl_pose"),
    (1, "/planner_server"): ("bond", "bond plan"),
    (1, "/controller_server"): ("bond odom", "bond cmd_vel_nav"),
    (1, "/local_costmap/local_costmap"): ("scan", "costmap"),
    (1, "/transform_listener_impl_5f"): ("tf tf_static", ""),
    (1, "/behavior_server"): ("bond costmap tf tf_static", "bond"),
    (1, "/bt_navigator"): ("bond goal_pose odom tf tf_static", "bond"),
    (1, "/lifecycle_manager"): ("bond", "bond"),
    (2, "/base"): ("", "odom tf"),
    (3, "/lidar"): ("", "scan"),
    (4, "/robot_state_publisher"): ("", "tf_static"),
    (5, "/lidar_mount"): ("", "tf_static"),
}
"""By process and node: what it reads and writes. This is a part of Jazzy's Nav2, in a container."""


class Domain:
    """All topics but the `unrecorded` ones have rows."""

    def __init__(self, unrecorded=("raw",), prefix=""):
        def is_recorded(profile):
            return profile.topic.removeprefix("rt/") not in self.unrecorded

        def role(profile):
            return TopicRole(prefix + profile.topic.removeprefix("rt/"), is_recorded(profile))

        self.unrecorded = set(unrecorded)
        self.graph = NodeGraph(role, is_recorded, Report())
        self._handles = count()

    def add(self, process, node, verb, topic, type_name="T", created_ns=1, **qos):
        handle = next(self._handles)
        guid = f"{process:024}{handle:08}"
        profile = Profile(topic=f"rt/{topic}", type_name=type_name, **qos)
        if node:
            self.graph.assign({guid: node})
        endpoint = DdsEndpoint(handle, guid, profile, 1, "", created_ns=created_ns)
        self.graph.update(handle, endpoint, verb == "writes")
        return guid

    def add_nav2(self, created_ns=1):
        """Return the GUID of each writer, by node and topic."""
        writers = {}
        for (process, node), (reads, writes) in NAV2.items():
            for verb, topics in ("reads", reads), ("writes", writes):
                for topic in topics.split():
                    kind = BOND if topic == "bond" else "T"
                    durable = topic in LATCHED
                    guid = self.add(process, node, verb, topic, kind, created_ns, durable=durable)
                    if verb == "writes":
                        writers[node, topic] = guid
        return writers

    def remove(self, guid):
        self.graph.update(int(guid[-8:]), None, False)

    def nodes(self, writer):
        return decode_graph(self.graph.header(writer)).nodes

    def inputs(self, writer):
        return {each.topic: each for each in self.nodes(writer)[0].inputs}
