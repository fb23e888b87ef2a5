"""The TLS files in a Kafka client's configuration: when they expire, and whether they changed.

librdkafka reads them once, when a client is created. Recording does not need the `tls` extra, so
this module reads the few fields that it needs from the certificates itself.
"""

import base64
import logging
import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from orderwire.net.renewal import CHECK_S, DailyLog, file_versions, validity_problems

_LOG = logging.getLogger(__name__)

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)
_LOCATIONS = ("certificate", "key", "ca", "crl", "keystore")
_VERSION_TAG, _UTC_TIME_TAG = 0xA0, 0x17


class _Validity(NamedTuple):
    start: float
    end: float
    issuer: bytes
    subject: bytes


class ClientFiles:
    """Watches the files and inline certificates of librdkafka's `ssl.*` properties."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        uses_tls = str(config.get("security.protocol")).upper().endswith("SSL")
        self._config = dict(config) if uses_tls else {}
        named = {kind: self._config.get(f"ssl.{kind}.location") for kind in _LOCATIONS}
        paths = {kind: Path(str(name)) for kind, name in named.items() if name}
        self._paths = {kind: path for kind, path in paths.items() if os.path.exists(path)}
        """Without special values such as `ssl.ca.location=probe`."""
        self._versions = file_versions(self._paths.values())
        self._next_check = time.monotonic() + CHECK_S
        self._log = DailyLog(_LOG)
        self.version = 0
        """Increases when the files have been replaced by usable ones."""
        self._load()

    @property
    def uses_tls(self) -> bool:
        """Whether the configuration enables TLS."""
        return bool(self._config)

    def usable(self, config: dict[str, Any]) -> dict[str, Any]:
        """Return a new client's properties, with the last good contents of changed files."""
        if file_versions(self._paths.values()) == self._versions:
            return config
        replaced = {f"ssl.{kind}.location" for kind in self._texts}
        inline = {f"ssl.{kind}.pem": text for kind, text in self._texts.items()}
        return {name: value for name, value in config.items() if name not in replaced} | inline

    @property
    def expiries(self) -> dict[str, float]:
        """The Unix time at which each file stops being valid."""
        return {name: period.end for name, period in self._periods.items()}

    def problems(self) -> list[str]:
        """Return the certificates that are outside their validity period."""
        starts = {name: period.start for name, period in self._periods.items()}
        return validity_problems(starts, self.expiries)

    def refresh(self) -> None:
        """Read files that have changed, and log those that expire soon."""
        if time.monotonic() < self._next_check:
            return
        self._next_check = time.monotonic() + CHECK_S
        versions = file_versions(self._paths.values())
        if versions != self._versions and None not in versions and self._are_usable():
            self._versions = versions
            self._load()
            self.version += 1
        self._log.report(self.problems(), self.expiries)

    def _are_usable(self) -> bool:
        """Whether OpenSSL accepts the files, which it does not in the middle of a copy."""
        context, paths = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), self._paths
        try:
            if "certificate" in paths and "key" in paths:
                password = str(self._config.get("ssl.key.password", ""))
                context.load_cert_chain(paths["certificate"], paths["key"], lambda: password)
            for kind in ("ca", "crl"):
                if kind in paths and paths[kind].is_file():
                    context.load_verify_locations(paths[kind])
        except OSError:
            return False
        return True

    def _load(self) -> None:
        self._texts: dict[str, str] = {}
        for kind in self._paths.keys() & {"certificate", "key", "ca"}:
            with suppress(OSError):  # a directory of CAs
                self._texts[kind] = self._paths[kind].read_text(errors="replace")
        own_name, chain = self._certificates("certificate")
        ca_name, trusted = self._certificates("ca")
        periods = {own_name: chain[0]} if chain else {}
        issuers = {each.issuer for each in chain}
        if used := [each for each in trusted if each.subject in issuers] or trusted:
            periods[ca_name] = max(used, key=lambda each: each.end)
        self._periods = periods

    def _certificates(self, kind: str) -> tuple[str, list[_Validity]]:
        """Return a name for the certificates of this kind, and those that can be parsed."""
        name = f"ssl.{kind}.pem"
        data = self._texts.get(kind, str(self._config.get(name, "")))
        if kind in self._paths:
            name = str(self._paths[kind].absolute())
        found = []
        for text in _CERTIFICATE.findall(data):
            with suppress(ValueError):  # librdkafka reports it
                found.append(_validity(base64.b64decode(text)))
        return name, found


def _validity(der: bytes) -> _Validity:
    """Parse the start of a certificate (RFC 5280, section 4.1). Raises ValueError."""
    [(_, certificate)] = _elements(der)
    (_, signed), *_ = _elements(certificate)
    fields = [value for tag, value in _elements(signed) if tag != _VERSION_TAG]
    _serial, _algorithm, issuer, period, subject, *_ = fields
    start, end = (_timestamp(tag, value) for tag, value in _elements(period))
    return _Validity(start, end, issuer, subject)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and value of consecutive DER elements. Raises ValueError."""
    while der:
        tag, size = der[:2]
        start = 2
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        yield tag, der[start : start + size]
        der = der[start + size :]


def _timestamp(tag: int, value: bytes) -> float:
    text = value.decode()
    if tag == _UTC_TIME_TAG:
        text = ("20" if text < "50" else "19") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()
