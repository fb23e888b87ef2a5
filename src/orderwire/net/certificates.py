"""Checks of certificates and revocation lists, so that bad files are never put to use.

Operators replace these files one at a time under running processes, so a process may see an
incomplete set. The functions here raise LocalProtocolError for such a set, and the caller keeps the
earlier files. ValidityPeriodError marks a problem with dates, which can pass with time.

A replacement is rejected if the certificate or a CA on its chain is outside its validity period, or
if the CA file no longer holds its issuer. A revocation file is rejected if a list has a wrong
signature or wrong dates, if no list is from the certificate's issuer, or if the list of a trusted
CA has disappeared.

A listener for Kafka clients or browsers has no CA file, so it cannot check that its clients trust a
new issuer. The list of an intermediate CA is verified here only if that CA is in the CA file or in
the process's own chain.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from orderwire.base import LocalProtocolError
from orderwire.base.errors import ValidityPeriodError
from orderwire.base.extras import optional_imports
from orderwire.net.identity import Identity

with optional_imports():
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

Serial = tuple[frozenset[str | bytes], int]
"""Identifies a certificate: the values in its issuer's name, and its serial number."""

_CRL = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----", re.DOTALL)
_UNPARSED = (ValueError, x509.DuplicateExtension, x509.InvalidVersion)
"""OpenSSL parses more leniently. Peers still enforce such a certificate."""


class TlsContents(NamedTuple):
    """What a set of TLS files states."""

    identity: Identity
    serial: Serial | None
    expiries: dict[Path, float]
    """The Unix time at which each file stops being valid."""
    revoked: frozenset[Serial] = frozenset()
    valid_from: float = 0
    """The Unix time at which the certificate becomes valid."""
    is_issued: bool = False
    """The certificate is in the CA file, or was issued by a CA in it."""
    is_verified: bool = False
    """A handshake with itself succeeded, so peers with the same CA files accept it."""
    authorities: tuple[x509.Certificate, ...] = ()
    """The certificates that may sign revocation lists."""
    listing: frozenset[x509.Certificate] = frozenset()
    """The authorities that have a list in the revocation file."""
    pem: bytes = b""
    """The certificate, without its chain."""


def read_contents(
    cert: Path,
    ca: Path | None,
    crl: Path | None,
    earlier: TlsContents | None = None,
    *,
    dates: bool = True,
) -> TlsContents:
    """Read the files around a certificate that OpenSSL has loaded, to replace `earlier` if given.

    Raises OSError, and LocalProtocolError as `checked_identity` and `with_revocations` do.
    Without `dates`, files outside their validity period are accepted.
    """
    identity = Identity() if ca is None else checked_identity(cert, ca, dates=dates)
    contents = TlsContents(identity, None, {})
    with suppress(*_UNPARSED):
        contents = _describe(cert, ca)._replace(identity=contents.identity)
    if earlier is not None:
        require_current_file(cert)
        if ca is None:  # at startup, such a server only reports an expired certificate
            with suppress(*_UNPARSED):
                _require_current_chain(cert, None)
        _require_still_issued(cert, ca, contents, earlier)
    return contents if crl is None else with_revocations(contents, crl, earlier, dates=dates)


def read_client_contents(cert: Path | None, ca: Path, earlier: TlsContents | None) -> TlsContents:
    """As `read_contents`, for a client whose CA file need not hold its own certificate's issuer."""
    contents = TlsContents(Identity(), None, {})
    with suppress(*_UNPARSED):
        if cert is not None:
            contents = _describe(cert, ca)
        ends = [each.not_valid_after_utc.timestamp() for each in _read(ca)]
        contents.expiries.setdefault(ca, max(ends))
        if earlier is not None:
            _require_current_chain(cert, ca)
    if earlier is not None:
        _require_still_issued(cert, ca, contents, earlier)
    return contents


def _read(path: Path | None) -> list[x509.Certificate]:
    return [] if path is None else x509.load_pem_x509_certificates(path.read_bytes())


def _describe(cert: Path, ca: Path | None) -> TlsContents:
    chain = _read(cert)
    trusted = []
    with suppress(*_UNPARSED):
        trusted = _read(ca)
    path = _path(chain, trusted)
    is_issued = any(each in trusted for each in path)
    # Without a trusted end, peers may trust a CA in the middle of the chain.
    needed = [each for each in (path[1:] if is_issued else path[1:2]) if each not in trusted]
    expiries = {cert: min(each.not_valid_after_utc for each in (chain[0], *needed)).timestamp()}
    issuers = {each.issuer for each in chain}
    ends = [each.not_valid_after_utc for each in trusted if each.subject in issuers]
    if ca is not None and ends:
        expiries[ca] = max(ends).timestamp()
    return TlsContents(
        Identity(),
        _serial(chain[0].issuer, chain[0].serial_number),
        expiries,
        valid_from=chain[0].not_valid_before_utc.timestamp(),
        is_issued=is_issued,
        authorities=(*trusted, *chain[1:]),
        pem=chain[0].public_bytes(Encoding.PEM),
    )


def _require_still_issued(
    cert: Path | None, ca: Path | None, new: TlsContents, old: TlsContents
) -> None:
    if old.is_issued and not new.is_issued:
        raise _not_issued(cert, ca)


def _not_issued(cert: Path | None, ca: Path | None) -> LocalProtocolError:
    return LocalProtocolError(
        f"certificate {cert} was not issued by the CA in {ca}; use the CA certificate that came "
        "with it, or both CA certificates in one file while you change the CA"
    )


def with_revocations(
    contents: TlsContents, crl: Path, earlier: TlsContents | None, *, dates: bool = True
) -> TlsContents:
    """Return `contents` with the lists in a file.

    Raises LocalProtocolError as `_check_lists` does, and if a list that was in use is missing.
    """
    revoked, next_update, listing = _check_lists(crl, contents.serial, contents.authorities, dates)
    for each in () if earlier is None else earlier.listing - listing:
        if each in contents.authorities and _is_current(each):
            raise LocalProtocolError(
                f"the revocation list {crl} no longer holds a list from "
                f"{each.subject.rfc4514_string()}, whose members would be refused; add that list, "
                "or remove that CA from the CA file"
            )
    expiries = contents.expiries | ({} if next_update is None else {crl: next_update})
    return contents._replace(expiries=expiries, revoked=revoked, listing=listing)


def read_crls(path: Path) -> list[x509.CertificateRevocationList]:
    """Parse a PEM file of one or more CRLs. Raises LocalProtocolError."""
    try:
        data = path.read_bytes()
        lists = [x509.load_pem_x509_crl(block) for block in _CRL.findall(data)]
        if not lists or data.count(b"-----BEGIN") != len(lists):  # OpenSSL would trust certificates
            raise ValueError("expected complete CRLs in PEM format, and nothing else")
    except (OSError, *_UNPARSED) as error:
        raise LocalProtocolError(
            f"cannot load the revocation list {path}: {error}; copy it again from the CA"
        ) from error
    return lists


def _check_lists(
    path: Path, own: Serial | None, authorities: Sequence[x509.Certificate], dates: bool = True
) -> tuple[frozenset[Serial], float | None, frozenset[x509.Certificate]]:
    """Return the revoked certificates, when the file must be updated, and the lists' signers.

    Raises LocalProtocolError, also if a list is outside its validity period, or if none is from
    the issuer of the `own` certificate.
    """
    lists = read_crls(path)
    if own is not None and all(_serial(each.issuer, own[1]) != own for each in lists):
        raise LocalProtocolError(
            f"the revocation list {path} is from another CA; replace it with the one that "
            "`orderwire certs --revoke` wrote for this CA, or remove it"
        )
    now, updates = datetime.now(UTC), []
    listing: set[x509.Certificate] = set()
    for each in lists:
        name = f"the revocation list of {each.issuer.rfc4514_string()} in {path}"
        # An unknown issuer may be an intermediate CA that only its members present.
        named = [by for by in authorities if by.subject == each.issuer]
        signers = [by for by in named if _signed_list(each, by)]
        if named and not signers:
            raise LocalProtocolError(
                f"{name} was not signed by that CA's key; copy it again from the CA"
            )
        if dates and signers and not any(map(_is_current, signers)):
            continue  # no peer of this CA is admitted, whatever its list states
        start, end = each.last_update_utc, each.next_update_utc
        if dates and now < start:
            raise ValidityPeriodError(
                f"{name} is not valid before {start:%Y-%m-%d %H:%M} UTC; wait until then, or check "
                "the clocks of this host and the CA"
            )
        if dates and end is not None and now > end:
            raise ValidityPeriodError(
                f"{name} expired on {end:%Y-%m-%d %H:%M} UTC; get a current list from the CA, or "
                "remove this list if the CA is retired"
            )
        listing.update(signers)
        updates += [] if end is None else [end.timestamp()]
    revoked = frozenset(_serial(each.issuer, e.serial_number) for each in lists for e in each)
    return revoked, min(updates, default=None), frozenset(listing)


def _serial(issuer: x509.Name, number: int) -> Serial:
    return frozenset(attribute.value for attribute in issuer), number


class PeerRenewals:
    """The certificates with which a CA has extended those of connected peers.

    A renewal differs only in its dates and serial number. The peer has proved in the handshake that
    it has the key, so it does not matter who presents the renewal.
    """

    def __init__(self) -> None:
        self._latest: dict[object, x509.Certificate] = {}

    def add(self, pem: bytes, authorities: Sequence[x509.Certificate]) -> None:
        """Keep a certificate if it is valid. Anything else is ignored."""
        with suppress(*_UNPARSED, UnsupportedAlgorithm, x509.UnsupportedGeneralNameType):
            new = x509.load_pem_x509_certificate(pem)
            if _valid_until(new, authorities):
                known = self._latest.get(key := _unchanged_fields(new), new)
                self._latest[key] = max(new, known, key=lambda each: each.not_valid_after_utc)

    def find(
        self, der: bytes, authorities: Sequence[x509.Certificate]
    ) -> tuple[Serial, float] | None:
        """Return the serial and expiry of a certificate's renewal, if it has a valid one."""
        with suppress(*_UNPARSED, UnsupportedAlgorithm, x509.UnsupportedGeneralNameType):
            new = self._latest.get(_unchanged_fields(x509.load_der_x509_certificate(der)))
            if new is not None and (end := _valid_until(new, authorities)):
                return _serial(new.issuer, new.serial_number), end
        return None


def _unchanged_fields(certificate: x509.Certificate) -> object:
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return certificate.issuer, certificate.subject, key, tuple(certificate.extensions)


def _valid_until(certificate: x509.Certificate, authorities: Sequence[x509.Certificate]) -> float:
    """Return when it or its CA expires; 0 unless both are valid now. A pinned peer is no CA."""
    ends = [
        min(certificate.not_valid_after_utc, by.not_valid_after_utc).timestamp()
        for by in authorities
        if _is_current(by) and _is_current(certificate) and _signed(certificate, by)
        if any(isinstance(e.value, x509.BasicConstraints) and e.value.ca for e in by.extensions)
    ]
    return max(ends, default=0)


def identity_of(certificate: x509.Certificate) -> Identity:
    """Return the name and permissions in a certificate."""
    return Identity.from_uris(
        uri
        for each in certificate.extensions
        if isinstance(each.value, x509.SubjectAlternativeName)
        for uri in each.value.get_values_for_type(x509.UniformResourceIdentifier)
    )


def checked_identity(cert: Path, ca: Path, *, dates: bool = True) -> Identity:
    """Return the identity in a certificate that OpenSSL has loaded. Raises LocalProtocolError."""
    try:
        chain, trusted = _read(cert), _read(ca)
        identity = identity_of(chain[0])
    except _UNPARSED:
        return Identity()
    if dates:
        _require_current_chain(cert, ca)
    # Other certificates may be pinned by their peers instead of sharing a CA with them.
    if identity.name is not None and not any(_signed(c, by) for c in chain for by in trusted):
        raise _not_issued(cert, ca)
    return identity


def require_current_file(cert: Path) -> None:
    """As `require_current`. A file that cannot be parsed is left to OpenSSL to report."""
    with suppress(OSError, *_UNPARSED):
        require_current(_read(cert)[0], cert)


def _path(
    chain: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return a certificate and its issuers, preferring those that are valid now and trusted."""
    path = list(chain[:1])
    while path and not _signed(path[-1], path[-1]):
        issuers = [by for by in (*trusted, *chain) if by not in path and _signed(path[-1], by)]
        if not issuers:
            break
        path.append(max(issuers, key=_is_current))
    return path


def _require_current_chain(cert: Path | None, ca: Path | None) -> None:
    """Raise LocalProtocolError if the certificate or a CA that it depends on is not valid now."""
    chain, trusted = _read(cert), _read(ca)
    path = _path(chain, trusted)
    if cert is not None:
        require_current(chain[0], cert)
    if not any(each in trusted for each in path):
        # Peers may trust a CA in the middle of the chain. Any CA in our file may be theirs.
        path = path[:2] + sorted(trusted, key=_is_current)[-1:]
    now = datetime.now(UTC)
    for each in path:
        name = (
            f"CA certificate {each.subject.rfc4514_string()} in {ca if each in trusted else cert}"
        )
        if now > each.not_valid_after_utc:
            raise ValidityPeriodError(
                f"{name} expired on {each.not_valid_after_utc:%Y-%m-%d %H:%M} UTC; use a current "
                "CA certificate and certificates issued by it"
            )
        if now < each.not_valid_before_utc:
            raise ValidityPeriodError(
                f"{name} is not valid before {each.not_valid_before_utc:%Y-%m-%d %H:%M} UTC; wait "
                "until then, or check this host's clock"
            )


def _is_current(certificate: x509.Certificate) -> bool:
    return certificate.not_valid_before_utc <= datetime.now(UTC) <= certificate.not_valid_after_utc


def require_current(certificate: x509.Certificate, path: Path) -> None:
    """Raise LocalProtocolError outside the certificate's validity period."""
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    now = datetime.now(UTC)
    if now > end:
        raise ValidityPeriodError(
            f"certificate {path} expired on {end:%Y-%m-%d %H:%M} UTC; renew it with "
            "`orderwire certs --renew`, or check this host's clock"
        )
    if now < start:
        raise ValidityPeriodError(
            f"certificate {path} is not valid before {start:%Y-%m-%d %H:%M} UTC; check this "
            "host's clock"
        )


def _signed(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        certificate.verify_directly_issued_by(issuer)
        return True
    return False


def _signed_list(crl: x509.CertificateRevocationList, issuer: x509.Certificate) -> bool:
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        return crl.is_signature_valid(issuer.public_key())  # type: ignore[arg-type]
    return False
