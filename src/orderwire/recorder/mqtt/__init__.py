"""The MQTT bridge, on paho-mqtt."""
