"""Mosquitto's command, its configuration in a round, and the plant's bridge's matching options."""

import getpass
from collections.abc import Iterable
from pathlib import Path

from orderwire_lab.chaos.edge.plan import MQTT_PORT, MQTT_STOP_FAULTS, PLANT, EdgePlan
from orderwire_lab.chaos.namespaces import program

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


def command(config: Path, port: int, settings: Iterable[str]) -> list[str]:
    """Write a configuration with a listener on loopback, and return the command that uses it."""
    lines = f"user {getpass.getuser()}", f"listener {port} 127.0.0.1", *settings
    config.write_text("".join(f"{line}\n" for line in lines))
    return [program("mosquitto") or "mosquitto", "-c", str(config)]


def for_round(plan: EdgePlan, folder: Path) -> list[str]:
    """Write the files of the plant's server, and return its command."""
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
        "allow_anonymous": "true",
        "max_queued_messages": 0,
        "autosave_interval": 1,
        "persistence": "true",
        "persistence_location": f"{folder}/",
    }
    for fault in plan.faults:
        if fault.member == PLANT:
            settings |= by_fault.get(fault.kind, {})
    lines = (f"{name} {value}" for name, value in settings.items())
    return command(folder / "mosquitto.conf", MQTT_PORT, lines)


def bridge_options(plan: EdgePlan) -> list[str]:
    """Return the options that describe the server. Most set-ups do not have the stated queue."""
    options = [f"--url=mqtt://127.0.0.1:{MQTT_PORT}", "--mqtt-client-id=bridge"]
    if plan.having(*MQTT_STOP_FAULTS):
        options.append(f"--mqtt-queue={GUIDE['max_queued_messages']}")
    if plan.having("mqtt-trusted"):
        options.append("--mqtt-trust-session")
    return options
