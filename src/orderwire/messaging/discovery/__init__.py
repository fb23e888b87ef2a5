"""Peer discovery for a participant: finds other participants and tracks their topics."""
