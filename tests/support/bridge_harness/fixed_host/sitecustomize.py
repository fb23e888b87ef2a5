"""With this folder on PYTHONPATH, a bridge runs on the same host on every machine.

A bridge finds its name and its MQTT session by the host's name and hardware addresses.
"""

import socket

from orderwire.recorder import host

socket.gethostname = lambda: "robot"
host.hardware_addresses = list
