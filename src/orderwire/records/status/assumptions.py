"""What a bridge relies on without evidence. Status records hold the names, and reports the texts.

MQTT has no sequence numbers, and does not report to a client that its messages were dropped. A
recording without gaps therefore always rests on at least one of these assumptions.
"""

TRUSTED_SESSION = "trusted_session"
"""Concerns a run's disconnections, and the stop before it. The others concern the whole run."""
DROP_COUNTER = "drop_counter"
QUEUE_SIZE = "queue_size"
UNREPORTED = "unreported"
"""Given to an MQTT run that lists none, as those of releases up to 0.6.0."""

_NO_OVERFLOW = "The MQTT server's queue did not overflow; the bridge cannot notice that"
_TEXTS = {
    TRUSTED_SESSION: "The MQTT server kept every message while the bridge was stopped or "
    "disconnected, as the setting --mqtt-trust-session states.",
    DROP_COUNTER: "The MQTT server counts each message that it drops, as Mosquitto does when a "
    "queue is full.",
    QUEUE_SIZE: "The MQTT server drops messages only once as many are waiting as --mqtt-queue "
    "states; the bridge could not read its count of dropped messages.",
    UNREPORTED: f"{_NO_OVERFLOW} reliably in releases up to 0.6.0.",
    # Releases 0.7.0 and 0.8.0 report these.
    "packet_ids": "The MQTT server skips a packet id for each message that it drops, as Mosquitto "
    "does; otherwise the bridge cannot notice an overflow of its queue.",
    "reused_packet_ids": f"{_NO_OVERFLOW}, because the server reuses packet ids.",
    "mqtt_3": f"{_NO_OVERFLOW} with MQTT 3.1.1.",
    "qos_0": f"{_NO_OVERFLOW} for messages with QoS 0.",
}


def describe(name: str) -> str:
    """Return one sentence. A later release may report names that this one does not know."""
    return _TEXTS.get(name, f"The bridge reports the assumption {name!r}.")
