"""Certificates, TLS streams and datagram encryption for publish/subscribe traffic."""
