"""A model of a switched LAN with TCP streams."""
