"""Injects faults on the path from DDS and MQTT devices, through bridges and the log, to tables."""
