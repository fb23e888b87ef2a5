"""Injects faults on the path from DDS and MQTT devices, through bridges and the log, to tables.

A *site* is a robot or a plant, with its own network namespace and bridge. `plan` derives a round's
faults from the seed, and `rounds` executes it. `checker`, `gap_checker`, `window_checker` and
`reference_checker` define the rules. The values of `--fault` are:

- `cut-uplink`: A site is cut off for up to 16 s.
- `full-spool`: A site is cut off, and publishes large messages until its spool is full.
- `kill-bridge`, `kill-broker`, `kill-mosquitto`, `kill-ingest`: That program gets SIGKILL and
  restarts; an ingest not before its first commit.
- `change-patterns`: A bridge stops, and starts with wider `--in` patterns.
- `poison`: Invalid CDR; or invalid JSON, a byte order mark, an oversized property and a topic that
  the log refuses.
- `wrong-clock`: A site boots in 1970, 8 to 400 days behind, or 2 to 30 hours ahead. Its clock is
  corrected while the bridge runs, between two runs, during an outage, by a reboot with a backlog,
  or never.
- `step-clock`: A right clock has such an error for up to 16 s.
- `corrupt-spool`: Any file of a spool with a backlog gets a zeroed or random 4 KiB block, a flipped
  bit or a cut tail. Its bridge is running, stopped or killed.
- `slow-uplink`: A site sends one sample beside topics of 1 Hz: 0.3 or 2.2 MB at 250 kbit/s, 1.5 MB
  at 1 Mbit/s, or 6 MB at 4 Mbit/s.
- `busy-fleet`: A bridge is stopped or killed during an outage, and a second robot writes 5 MB to
  their shared Kafka topic. This bridge has no `--position`, with which it would read that whole
  topic.
- `holding-viewer`, `frozen-viewer`: A live reader with `Overflow.HOLD` stops taking samples, or is
  suspended, while its site publishes 43 MB. Three in ten are persistent readers instead.
- `delete-spool`: A bridge is stopped or killed during an outage, and its spool is deleted with its
  backlog. In half of the cases a status record has announced some of that backlog.
- `remove-records`: A Kafka proxy acknowledges 10%, 50% or all of a site's samples without
  forwarding them, and in some rounds also its first or last ones. Producer and broker see no error,
  and the offsets have no hole. This bridge has `--brokers`.
- `stall-bridge`: A bridge is suspended for 4 to 12 s. In such a round, Mosquitto queues only about
  3 s of messages.
- `restart-bridge`: A bridge stops in order and starts again.
- `new-publisher`: The robot creates a writer of a new topic, and publishes without waiting for the
  bridge.
- `restore-log`: The deployment goes back to a backup after the tables have got later records. Such
  rounds have no other fault, and run last and alone.
- `mqtt-acl`, `mqtt-per-listener`: The plant's bridge stops in order for at least 5 s, as in all
  `mqtt-` faults. Meanwhile Mosquitto restarts, and has an `acl_file` or `per_listener_settings`.
- `mqtt-expiry`: The messages of the stop expire after 2 s.
- `mqtt-unsaved`: Mosquitto is killed before it has saved them.
- `mqtt-retained`: They are retained, and exceed `max_queued_bytes`.
- `mqtt-short-queue`: The server queues far fewer than `--mqtt-queue`, as HiveMQ does by default.
- `mqtt-trusted`: Mosquitto has the plant guide's settings, and the bridge `--mqtt-trust-session`.
  The server restarts in order, and the messages of the stop have QoS 0.
- `lose-sessions`: Mosquitto restarts without its sessions, while the bridge runs.
- `lose-address`, `change-address`: The robot's interface has no address for 3 to 16 s, and then
  gets the same or another one. Its bridge may be stopped, killed or suspended meanwhile.
- `boot-offline`: The robot starts without the address on which its bridge is to serve metrics.
- `small-buffers`: The bridge has Linux's default receive buffers, and a node publishes best-effort
  frames of 3 MB.
- `trigger`: A further robot keeps its camera in a ring of 2 MiB, and raises up to three alarms. A
  flood of frames then overwrites the ring.
- `fetch`: `fleet fetch` requests half of a window of that robot, and then all of it. Three in ten
  come after the window was overwritten.
- `respawn-driver`: That robot's driver with a kept, latched topic is stopped or killed twice before
  an alarm.
- `busy-node`: An alarm has a type whose node never answers the request for its definition.
- `second-failure`: In the diagnostics, the motor fails while the GPS recovers or stays broken.
- `delete-rows`: `deltalake` deletes up to 20 of each topic's first, middle or last rows. This
  happens at the end of the run, after the ingest has stopped.

Triggers and fetches are added to a round's other faults. During most, the robot is cut off, and its
bridge is stopped, killed, rebooted, or gets a corrupt file in its ring. During three in ten of
that robot's other faults, it has no address.
"""
