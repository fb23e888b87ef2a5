"""Checks of a certificate, its key and its CA. Each fault is listed on its own."""

import ipaddress
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from orderwire.base import LocalProtocolError
from orderwire.base.extras import advice
from orderwire.net.renewal import WARNING_S, TlsFiles
from orderwire.server.doctor.findings import Finding
from orderwire.server.doctor.target import DoctorTarget

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_RENEW = "Renew it with `orderwire certs --renew`"


def _problem(message: str, remedy: str) -> Finding:
    return Finding("certificate", "problem", message, remedy)


def check_certificates(joining: DoctorTarget, hosts: Sequence[str]) -> Iterator[Finding]:
    """Check the files of the --tls options, if there are any."""
    cert, key, ca = joining.tls_cert, joining.tls_key, joining.tls_ca
    if cert is None or key is None or ca is None:
        if cert or key or ca:
            yield _problem("a file is missing", "Give --tls-cert, --tls-key and --tls-ca together")
        return
    try:
        from orderwire.net.certificates import identity_of
    except ModuleNotFoundError as error:
        yield _problem("it cannot be used without the tls extra", advice(error) or str(error))
        return
    chain, trusted = _read(cert), _read(ca)
    for path, found in ((cert, chain), (ca, trusted)):
        if not found:
            yield _problem(
                f"{path} cannot be read as a certificate in PEM format",
                "Check its permissions, and give the .pem file that `orderwire certs` wrote",
            )
    if not (chain and trusted):
        return
    identity = identity_of(chain[0])
    findings = [*_dates(cert, chain[0], _RENEW), *_issuer(cert, chain, ca, trusted)]
    findings += *_key(cert, chain[0], key), *_hosts(cert, chain[0], hosts)
    if joining.me and not identity.allows_name(joining.me):
        findings.append(
            _problem(
                f"{cert} is for the participant {identity.name!r}, not {joining.me!r}",
                f"Use the name {identity.name!r} or {identity.qualify(joining.me)!r}, or create "
                "another certificate with `orderwire certs`",
            )
        )
    if all(each.status != "problem" for each in findings):
        try:
            reasons = TlsFiles(cert, key, ca).problems()  # the revocation list, among others
        except LocalProtocolError as error:
            reasons = [str(error)]
        findings += [_problem(each, "Get current files from `orderwire certs`") for each in reasons]
    yield from findings or [
        Finding(
            "certificate",
            "ok",
            f"for {identity.name or 'any name'}, until {chain[0].not_valid_after_utc:%Y-%m-%d}; "
            f"publishes {' '.join(identity.publish) or 'nothing'}; "
            f"subscribes to {' '.join(identity.subscribe) or 'nothing'}",
        )
    ]


def _read(path: Path) -> "list[Certificate]":
    from cryptography import x509

    try:
        found = x509.load_pem_x509_certificates(path.read_bytes())
        return [each for each in found if each.extensions is not None]  # parses them
    except (OSError, ValueError, x509.InvalidVersion, x509.DuplicateExtension):
        return []


def _dates(path: Path, certificate: "Certificate", remedy: str) -> Iterator[Finding]:
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    now = datetime.now(UTC)
    if now > end:
        yield _problem(f"{path} expired on {end:%Y-%m-%d %H:%M} UTC", remedy)
    elif now < start:
        message = f"{path} is not valid before {start:%Y-%m-%d %H:%M} UTC"
        yield _problem(message, "Set the clock of this host, or of the host that issued it")
    elif (end - now).total_seconds() < WARNING_S:
        yield Finding(
            "certificate", "warning", f"{path} expires on {end:%Y-%m-%d %H:%M} UTC", remedy
        )


def _issuer(
    cert: Path, chain: "list[Certificate]", ca: Path, trusted: "list[Certificate]"
) -> Iterator[Finding]:
    from orderwire.net.certificates import _signed

    issuers = [by for by in trusted if any(each == by or _signed(each, by) for each in chain)]
    if issuers:
        latest = max(issuers, key=lambda each: each.not_valid_after_utc)
        yield from _dates(ca, latest, "Create a new CA and new certificates with `orderwire certs`")
    elif _signed(chain[0], chain[0]):
        remedy = "Check that each peer lists it in its CA file, or use `orderwire certs`"
        yield Finding("certificate", "warning", f"{cert} is self-signed and not in {ca}", remedy)
    else:
        yield _problem(
            f"{cert} was issued by {chain[-1].issuer.rfc4514_string()}, which is not in {ca}",
            "Use the CA certificate that came with it; all members need the same CA",
        )


def _key(cert: Path, certificate: "Certificate", key: Path) -> Iterator[Finding]:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    remedy = "Give the .key file that was created with the certificate"
    try:
        if load_pem_private_key(key.read_bytes(), None).public_key() != certificate.public_key():
            yield _problem(f"{key} is not the key of {cert}", remedy)
    except TypeError:
        remedy = "Remove it with `openssl pkey`, and protect the file with chmod 600"
        yield _problem(f"{key} has a passphrase, which a service cannot enter", remedy)
    except (OSError, ValueError, UnsupportedAlgorithm):
        yield _problem(f"{key} cannot be read as a private key in PEM format", remedy)
    if key.stat().st_mode & 0o007:
        yield Finding("certificate", "warning", f"all users can read {key}", f"chmod 600 {key}")


def _hosts(cert: Path, certificate: "Certificate", hosts: Sequence[str]) -> Iterator[Finding]:
    from cryptography import x509

    names = [
        str(name).lower()
        for each in certificate.extensions
        if isinstance(each.value, x509.SubjectAlternativeName)
        for kind in (x509.DNSName, x509.IPAddress)
        for name in each.value.get_values_for_type(kind)
    ]
    for host in hosts:
        forms = {host.lower(), f"*.{host.lower().partition('.')[2]}"}
        with suppress(ValueError):
            forms = {str(ipaddress.ip_address(host))}
        if forms.isdisjoint(names):
            yield _problem(
                f"Kafka clients reject {cert} at {host}; it is for {', '.join(names) or 'no host'}",
                f"Create one with `orderwire certs --host {host}`",
            )
