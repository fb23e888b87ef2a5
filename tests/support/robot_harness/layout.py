"""The reference robot's processes, nodes and topics. Both interpreters import this module."""

from typing import NamedTuple

BATTERY = "sensor_msgs/msg/BatteryState"
BOOL = "std_msgs/msg/Bool"
CAMERA_INFO = "sensor_msgs/msg/CameraInfo"
CLOUD = "sensor_msgs/msg/PointCloud2"
FLOAT = "std_msgs/msg/Float64"
GRID = "nav_msgs/msg/OccupancyGrid"
IMAGE = "sensor_msgs/msg/Image"
MARKERS = "visualization_msgs/msg/MarkerArray"
MOTOR = "robot_msgs/msg/MotorState"
ODOMETRY = "nav_msgs/msg/Odometry"
PATH = "nav_msgs/msg/Path"
POLYGON = "geometry_msgs/msg/PolygonStamped"
RANGE = "sensor_msgs/msg/Range"
SCAN = "sensor_msgs/msg/LaserScan"
STRING = "std_msgs/msg/String"
TEMPERATURE = "sensor_msgs/msg/Temperature"
TRANSFORMS = "tf2_msgs/msg/TFMessage"
TWIST = "geometry_msgs/msg/Twist"

ACTION = "/navigate_to_pose"
FEEDBACK = f"{ACTION}/_action/feedback"
STATUS = f"{ACTION}/_action/status"
FEEDBACK_HERTZ = 1
ABORTED_GOALS = 2
ALARM = "/alarm"
"""Its type is unknown to the bridge, and its node never spins, so nobody describes that type."""
CALIBRATION = "/camera/calibration"
DEPTH_CALIBRATION = "/camera/depth/calibration"
DEPTH_SERVICE = "/depth_driver/enable"
SERVICE_EVENTS = f"{DEPTH_SERVICE}/_service_event"
DIAGNOSTICS = "/diagnostics"
HD_FRAMES = "/camera/hd/image_raw"
HD_FRAME_COUNT = 5
HD_EXPOSURE = "/hd_camera/exposure"
RELAYED = 4
"""A publisher with the QoS `relay` keeps this many messages, and publishes them once."""
E_STOP = "/e_stop"
FRAMES = "/camera/image_raw"
EAGER = "/gripper/position"
"""Its node publishes as soon as it starts. All other nodes wait for the bridge."""
SERIALIZED = "/joint_states"
"""Its node publishes the result of `serialize_message`, which ends with spare bytes."""
STEADY = ("/imu/data", "/odom")
"""These topics have their full rate while the other processes start, also in a slow run."""


class Output(NamedTuple):
    topic: str
    type: str
    hertz: float
    """At the full rate. With 0, the node publishes once."""
    qos: str = "default"


class NodeLayout(NamedTuple):
    outputs: list[Output]
    inputs: list[str]


def _node(*outputs, reads=""):
    shared = [
        Output("/bond", "robot_msgs/msg/Heartbeat", 10),
        Output(DIAGNOSTICS, "diagnostic_msgs/msg/DiagnosticArray", 1),
    ]
    own = [Output("~/state", STRING, 0, "latched"), Output("~/cycle_time", FLOAT, 2)]
    return NodeLayout([*shared, *outputs, *own], reads.split())


def _server(*outputs, reads=""):
    """Like those of Nav2, a server also reads the heartbeats."""
    return _node(*outputs, reads=f"/bond {reads}")


def _numbered(count, topic, *more):
    return [Output(topic.format(number), *more) for number in range(count)]


def _costmap(name, hertz):
    return _server(
        Output(f"/{name}/costmap", GRID, hertz, "latched"),
        Output(f"/{name}/published_footprint", POLYGON, 5),
        reads="/map /scan /points /tf /tf_static",
    )


PROCESSES = {
    "base": {
        "base_driver": _node(
            Output("/odom", ODOMETRY, 50),
            Output(SERIALIZED, "sensor_msgs/msg/JointState", 50),
            *_numbered(4, "/wheel{}/speed", FLOAT, 50),
            *_numbered(4, "/wheel{}/current", FLOAT, 20),
            *_numbered(4, "/wheel{}/temperature", TEMPERATURE, 1),
            reads="/cmd_vel /e_stop",
        ),
        "imu_driver": _node(Output("/imu/data", "sensor_msgs/msg/Imu", 100, "sensor")),
        "ekf": _node(
            Output("/odometry/filtered", ODOMETRY, 30),
            Output("/tf", TRANSFORMS, 30),
            reads="/odom /imu/data /gps/fix",
        ),
        "robot_state_publisher": _node(
            Output("/tf", TRANSFORMS, 20),
            Output("/tf_static", TRANSFORMS, 0, "latched"),
            Output("/robot_description", STRING, 0, "latched"),
            reads="/joint_states",
        ),
        "safety": _node(
            Output(E_STOP, BOOL, 10),
            *_numbered(8, "/bumper{}/pressed", BOOL, 10),
            reads="/scan /battery",
        ),
        "power": _node(
            Output("/battery", BATTERY, 1),
            Output("/battery/charging", BOOL, 1),
            *_numbered(24, "/battery/cell{}/voltage", FLOAT, 1),
            *_numbered(24, "/battery/cell{}/temperature", TEMPERATURE, 1),
        ),
    },
    "sensors": {
        "camera_driver": _node(
            Output(FRAMES, IMAGE, 15, "sensor"),
            Output("/camera/camera_info", CAMERA_INFO, 15, "sensor"),
            Output(CALIBRATION, CAMERA_INFO, 0, "latched"),
            Output("/tf_static", TRANSFORMS, 0, "latched"),
        ),
        "lidar_driver": _node(Output("/scan", SCAN, 10, "sensor")),
        "obstacle_detector": _node(
            Output("/points", CLOUD, 5, "sensor"),
            Output("/obstacles", MARKERS, 5),
            reads=f"{FRAMES} {CALIBRATION}",
        ),
        "range_driver": _node(
            *_numbered(16, "/sonar{}/range", RANGE, 10, "sensor"),
            *_numbered(6, "/cliff{}/range", RANGE, 20, "sensor"),
        ),
        "gps_driver": _node(
            Output("/gps/fix", "sensor_msgs/msg/NavSatFix", 5, "sensor"),
            Output("/gps/heading", FLOAT, 4),
        ),
    },
    "navigation": {
        "map_server": _server(Output("/map", GRID, 0, "latched")),
        "amcl": _server(
            Output("/amcl_pose", "geometry_msgs/msg/PoseWithCovarianceStamped", 2, "latched"),
            Output("/tf", TRANSFORMS, 10),
            reads="/map /scan /tf /tf_static",
        ),
        "global_costmap": _costmap("global_costmap", 1),
        "local_costmap": _costmap("local_costmap", 2),
        "planner_server": _server(Output("/plan", PATH, 1)),
        "controller_server": _server(
            Output("/cmd_vel_nav", TWIST, 20),
            Output("/local_plan", PATH, 5),
            reads="/odometry/filtered",
        ),
        "velocity_smoother": _server(Output("/cmd_vel_smoothed", TWIST, 20), reads="/cmd_vel_nav"),
        "collision_monitor": _server(
            Output("/cmd_vel", TWIST, 20), reads="/cmd_vel_smoothed /scan /tf /tf_static"
        ),
        "bt_navigator": _server(reads="/odometry/filtered /tf /tf_static"),
        "waypoint_follower": _server(),
        "lifecycle_manager": _server(),
    },
    "arm": {
        "gripper": _node(Output(EAGER, FLOAT, 20)),
        "arm_driver": _node(
            *_numbered(7, "/arm/joint{}/motor", MOTOR, 30),
            *_numbered(7, "/arm/joint{}/torque", FLOAT, 20),
            Output("/arm/wrench", "geometry_msgs/msg/WrenchStamped", 46, "sensor"),
            Output("/tf", TRANSFORMS, 20),
            reads="/arm/twist /e_stop",
        ),
        "arm_controller": _node(
            Output("/arm/twist", "geometry_msgs/msg/TwistStamped", 20),
            *_numbered(7, "/arm/joint{}/error", FLOAT, 16),
            Output("/arm/at_goal", BOOL, 2),
            reads="/arm/wrench /arm/joint0/motor",
        ),
    },
}
ACCESSORIES = {
    "depth_driver": NodeLayout(
        [
            Output(DEPTH_CALIBRATION, CAMERA_INFO, 0, "latched"),
            Output("/tf_static", TRANSFORMS, 0, "relay"),
            Output("~/state", STRING, 0, "latched"),
            Output("~/temperature", TEMPERATURE, 2),
        ],
        [],
    ),
    "hd_camera": NodeLayout(
        [Output(HD_EXPOSURE, FLOAT, 20), Output(HD_FRAMES, IMAGE, 0, "sensor")], []
    ),
}
"""The nodes that only disruptions start. Each has its own process, and always the full rate."""
OUTPUTS = [
    output for nodes in PROCESSES.values() for node in nodes.values() for output in node.outputs
]
