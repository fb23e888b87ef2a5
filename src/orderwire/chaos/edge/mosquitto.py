"""The configuration of the plant's MQTT server in a round, and its bridge's matching options."""

import getpass
from pathlib import Path

from orderwire.chaos.edge.plan import MQTT_PORT, MQTT_STOP_FAULTS, PLANT, Plan

GUIDE: dict[str, object] = {
    "max_queued_messages": 100_000,
    "max_queued_bytes": 0,
    "persistence": "true",
    "autosave_interval": 10,
    "queue_qos0_messages": "true",
    "upgrade_outgoing_qos": "true",
}
"""The plant guide's settings, with which an operator may trust the server's sessions."""
_SHORT_QUEUE_BYTES = 15_000
"""With as many in flight, about 3 s of the plant's messages."""
_SHORT_QUEUE_MESSAGES = 100


def write_config(plan: Plan, folder: Path) -> Path:
    """Write the server's files, and return its configuration file."""
    acl = folder / "mosquitto.acl"
    acl.write_text("topic readwrite #\n")
    short_queue: dict[str, object] = {
        "max_queued_bytes": _SHORT_QUEUE_BYTES,
        "max_inflight_bytes": _SHORT_QUEUE_BYTES,
    }
    by_fault: dict[str, dict[str, object]] = {
        "stall-bridge": short_queue,
        "mqtt-acl": {"acl_file": acl},
        "mqtt-per-listener": {"per_listener_settings": "true"},
        "mqtt-unsaved": {"autosave_interval": 1_800},
        "mqtt-retained": short_queue,
        "mqtt-short-queue": {"max_queued_messages": _SHORT_QUEUE_MESSAGES},
        "mqtt-trusted": GUIDE,
    }
    settings: dict[str, object] = {
        "per_listener_settings": "false",  # must precede all security settings
        "user": getpass.getuser(),
        "listener": f"{MQTT_PORT} 127.0.0.1",
        "allow_anonymous": "true",
        "max_queued_messages": 0,
        "autosave_interval": 1,
        "persistence": "true",
        "persistence_location": f"{folder}/",
    }
    for fault in plan.faults:
        if fault.member == PLANT:
            settings |= by_fault.get(fault.kind, {})
    path = folder / "mosquitto.conf"
    path.write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
    return path


def bridge_options(plan: Plan) -> list[str]:
    """Return the options that describe the server. Most set-ups do not have the stated queue."""
    options = [f"--url=mqtt://127.0.0.1:{MQTT_PORT}", "--mqtt-client-id=bridge"]
    if plan.having(*MQTT_STOP_FAULTS):
        options.append(f"--mqtt-queue={GUIDE['max_queued_messages']}")
    if plan.having("mqtt-trusted"):
        options.append("--mqtt-trust-session")
    return options
