"""A certificate authority in a directory: `ca.pem`, `ca.key`, and two such files per member.

`ca.issued` holds a copy of every certificate, so that a name can be revoked after its files have
been moved or renewed. `ca.crl` lists the revoked ones.
"""

import ipaddress
import os
import re
import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from orderwire.base import LocalProtocolError
from orderwire.base.extras import optional_imports
from orderwire.base.files import make_directories, sync_data, sync_directory, write_atomically
from orderwire.base.locks import wait_for_lock
from orderwire.net.certificates import _signed, read_crls, require_current
from orderwire.net.identity import Identity

with optional_imports():
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa
    from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

CA_DAYS = 3_650
LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "::1")
_BACKDATE = timedelta(days=1)
"""Lets hosts with a slow clock accept a new certificate."""
CA_MARGIN = timedelta(days=365)
"""A renewal keeps the CA valid this much longer than its members, to leave time to copy it."""
_CA_PREFIX = "Orderwire CA "
_NAME_BYTES_MAX = 64
_PEM = serialization.Encoding.PEM
_List = x509.CertificateRevocationList
_BLOCK = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----\s?")


class Renewal(NamedTuple):
    """The result of `Authority.renew_all`."""

    renewed: dict[Path, datetime]
    """Each file that was written, and when it expires."""
    revoked: list[str]
    """The names that were not renewed."""


class Authority:
    """Issues, renews and revokes certificates. Raises LocalProtocolError and OSError."""

    def __init__(self, directory: Path, *, may_have_expired: bool = False) -> None:
        """Open the CA in this directory. `renew_all` can extend one that has expired."""
        self._directory = directory
        self.ca, key_path = _files(directory, "ca")
        self.crl = self.ca.with_suffix(".crl")
        self._issued = self.ca.with_suffix(".issued")
        try:
            self._certificate = x509.load_pem_x509_certificate(self.ca.read_bytes())
            key = serialization.load_pem_private_key(key_path.read_bytes(), None)
        except (OSError, ValueError, TypeError) as error:
            raise LocalProtocolError(
                f"issuing certificates needs {self.ca} and its unencrypted key {key_path}: {error}"
            ) from error
        if (
            not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
            or key.public_key() != self._certificate.public_key()
        ):
            raise LocalProtocolError(f"{key_path} is not the EC or RSA key of {self.ca}")
        self._key, self._key_path = key, key_path
        has_begun = self._certificate.not_valid_before_utc <= datetime.now(UTC)
        if not (may_have_expired and has_begun and self._is_own):
            require_current(self._certificate, self.ca)

    @property
    def _is_own(self) -> bool:
        """Whether `create` made the CA's certificate. Others may have further extensions."""
        is_root = self._certificate.subject == self._certificate.issuer
        return is_root and _common_name(self._certificate).startswith(_CA_PREFIX)

    @classmethod
    def create(cls, directory: Path) -> "Authority":
        """Create a CA, and the directory if necessary."""
        make_directories(directory)
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _subject(f"{_CA_PREFIX}{secrets.token_hex(4)}")
        end = datetime.now(UTC) + timedelta(days=CA_DAYS)
        builder = _builder(subject, key.public_key(), end, is_ca=True).issuer_name(subject)
        _save(directory, "ca", builder.sign(key, hashes.SHA256()), key)
        return cls(directory)

    def issue(
        self,
        name: str,
        *,
        identity: Identity | None = None,
        hosts: Sequence[str] = LOOPBACK_HOSTS,
        days: float = 365,
    ) -> tuple[Path, Path]:
        """Return the files of a new certificate and its key. It expires with the CA at the latest.

        `identity` defaults to this name with all permissions. Only Kafka and ZooKeeper clients
        check `hosts`.
        """
        check_request(self._directory, name, hosts)
        uris = map(x509.UniformResourceIdentifier, (identity or Identity(name)).uris())
        names = x509.SubjectAlternativeName([*map(_host, hosts), *uris])
        with self._locked():
            return _save(self._directory, name, *self._sign_new_key(name, names, days))

    def renew(self, name: str, *, days: float = 365) -> tuple[Path, Path]:
        """Replace a member's files: a new key, with the same name, permissions and hosts."""
        cert_path, key_path = _files(self._directory, name)
        with self._locked():
            known = self.certificates_of(name)
            try:
                names = _alternative_names(known[-1])
            except x509.ExtensionNotFound:
                raise LocalProtocolError(f"{cert_path} is not from `orderwire certs`") from None
            self._record(*known)
            certificate, key = self._sign_new_key(name, names, days)
            write_atomically(key_path, _private_pem(key), sync=True, mode=0o600)
            write_atomically(cert_path, certificate.public_bytes(_PEM), sync=True, mode=0o644)
        return cert_path, key_path

    def renew_all(self, *, days: float = 365) -> Renewal:
        """Issue every name's current certificate again for the same key, unless it is revoked.

        The CA's own certificate is extended likewise if it expires too soon. Old and new
        certificates verify each other, so hosts can get the files in any order.
        """
        with self._locked():
            current, (lists, _) = self._current(), self._lists()
            entries = {entry.serial_number for each in lists for entry in each}
            revoked = [name for name, each in current.items() if each.serial_number in entries]
            renewed = {}
            needed = datetime.now(UTC) + timedelta(days=days) + CA_MARGIN
            if self._is_own and self._certificate.not_valid_after_utc < needed:
                self._extend_own_certificate()
                renewed[self.ca] = self._certificate.not_valid_after_utc
            ca_end = self._certificate.not_valid_after_utc
            if any((each.next_update_utc or ca_end) < ca_end for each in lists):
                self._write_list(set())
                renewed[self.crl] = ca_end
            issued = {
                name: self._sign(name, old.public_key(), _alternative_names(old), days, old)
                for name, old in current.items()
                if old.serial_number not in entries
            }
            self._record(*current.values(), *issued.values())  # first, so that all can be revoked
            for name, certificate in issued.items():
                path, _ = _files(self._directory, name)
                _replace_first(path, certificate)
                renewed[path] = certificate.not_valid_after_utc
        return Renewal(renewed, revoked)

    def _current(self) -> dict[str, x509.Certificate]:
        """Return each name's certificate: the one in its file, or else the last one issued."""
        recorded = _read_certificates(self._issued)
        for path in self._directory.glob("*.pem"):
            with suppress(LocalProtocolError):  # such as a key
                first = _read_certificates(path)[:1]
                recorded += [each for each in first if _common_name(each) == path.stem]
        current = {}
        for name, each in sorted({_common_name(each): each for each in recorded}.items()):
            with suppress(LocalProtocolError, x509.ExtensionNotFound):  # from another tool
                _check_name(name)
                _alternative_names(each)
                if each.subject == _subject(name) and _signed(each, self._certificate):
                    current[name] = each
        return current

    def _extend_own_certificate(self) -> None:
        old, end = self._certificate, datetime.now(UTC) + timedelta(days=CA_DAYS)
        builder = _builder(old.subject, old.public_key(), end, is_ca=True, replaces=old)
        self._certificate = builder.issuer_name(old.subject).sign(self._key, hashes.SHA256())
        _replace_first(self.ca, self._certificate)

    def revoke(self, name: str) -> int:
        """Add all certificates of this name to the revocation list, and return their number."""
        with self._locked():
            serials = {each.serial_number for each in self.certificates_of(name)}
            self._write_list(serials)
        return len(serials)

    def _lists(self) -> tuple[list[_List], list[_List]]:
        """Return this CA's revocation lists, and those of other CAs in the same file."""
        ours: list[_List] = []
        foreign: list[_List] = []
        for each in read_crls(self.crl) if self.crl.exists() else ():
            (ours if each.is_signature_valid(self._key.public_key()) else foreign).append(each)
        return ours, foreign

    def _write_list(self, serials: set[int]) -> None:
        """Add these certificates to the revocation list, and sign it."""
        ours, foreign = self._lists()
        entries = {entry.serial_number: entry for each in ours for entry in each}
        now = datetime.now(UTC)
        for serial in serials - entries.keys():
            entries[serial] = x509.RevokedCertificateBuilder(serial, now).build()
        # It is valid as long as the CA, because members refuse all peers once it is not.
        valid = now - _BACKDATE, self._certificate.not_valid_after_utc
        crl = (
            x509.CertificateRevocationListBuilder(
                self._certificate.subject, *valid, [], list(entries.values())
            )
            .add_extension(x509.CRLNumber(len(entries)), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        data = b"".join(each.public_bytes(_PEM) for each in (crl, *foreign))
        write_atomically(self.crl, data, sync=True, mode=0o644)

    def certificates_of(self, name: str) -> list[x509.Certificate]:
        """Return the certificates that this CA issued to a name, at least one, current one last."""
        _check_name(name)
        path, _ = _files(self._directory, name)
        wanted = _subject(name), self._certificate.subject
        known = [*_read_certificates(self._issued), *_read_certificates(path)]
        found = [each for each in known if (each.subject, each.issuer) == wanted]
        if not found:
            raise LocalProtocolError(
                f"the CA {self.ca} knows no certificate of {name!r}; check the name, or copy its "
                f"certificate to {path}"
            )
        return found

    def _sign_new_key(
        self, name: str, names: x509.SubjectAlternativeName, days: float
    ) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self._sign(name, key.public_key(), names, days)
        self._record(certificate)
        return certificate, key

    def _sign(
        self,
        name: str,
        key: CertificatePublicKeyTypes,
        names: x509.SubjectAlternativeName,
        days: float,
        replaces: x509.Certificate | None = None,
    ) -> x509.Certificate:
        end = min(datetime.now(UTC) + timedelta(days=days), self._certificate.not_valid_after_utc)
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return (
            _builder(_subject(name), key, end, is_ca=False, replaces=replaces)
            .issuer_name(self._certificate.subject)
            .add_extension(names, critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self._key, hashes.SHA256())
        )

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())

    def _record(self, *certificates: x509.Certificate) -> None:
        data = self._issued.read_bytes() if self._issued.exists() else b""
        recorded = set(_BLOCK.findall(data))
        blocks = dict.fromkeys(each.public_bytes(_PEM) for each in certificates)
        data += b"".join(block for block in blocks if block not in recorded)
        write_atomically(self._issued, data, sync=True, mode=0o644)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep concurrent commands from losing each other's entries."""
        with self._key_path.open("rb") as file:
            wait_for_lock(file)
            yield


def check_request(directory: Path, name: str, hosts: Sequence[str]) -> None:
    """Raise LocalProtocolError if this certificate cannot be issued."""
    _check_name(name)
    for host in hosts:
        _host(host)
    for path in _files(directory, name):
        if os.path.lexists(path):
            raise LocalProtocolError(
                f"{path} already exists; pass --renew, or to change its permissions or hosts, "
                f"move {name}.pem and {name}.key away first"
            )


def _check_name(name: str) -> None:
    if (
        not name.isprintable()
        or not 0 < len(name.encode()) <= _NAME_BYTES_MAX
        or {"/", "@"} & set(name)
        or name.lower() == "ca"
    ):
        raise LocalProtocolError(
            f"name {name!r} must be 1 to {_NAME_BYTES_MAX} printable bytes without '/' or '@', "
            "and not 'ca'"
        )


def _read_certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes()) if path.exists() else []
    except ValueError as error:
        raise LocalProtocolError(f"{path} does not hold certificates in PEM format") from error


def _private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _files(directory: Path, name: str) -> tuple[Path, Path]:
    return directory / f"{name}.pem", directory / f"{name}.key"


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _common_name(certificate: x509.Certificate) -> str:
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


def _alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value


def _replace_first(path: Path, certificate: x509.Certificate) -> None:
    """Keep the file's other certificates: intermediate CAs, or a second trusted CA."""
    others = _BLOCK.findall(path.read_bytes())[1:] if path.exists() else []
    data = b"".join([certificate.public_bytes(_PEM), *others])
    write_atomically(path, data, sync=True, mode=0o644)


def _host(host: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(host))
    if not re.fullmatch(r"(\*\.)?([\w-]+\.)*(?!\d+$)[\w-]+", host, re.ASCII):
        raise LocalProtocolError(
            f"host {host!r} must be an IP address or an ASCII DNS name, without a port"
        )
    return x509.DNSName(host)


def _builder(
    subject: x509.Name,
    key: CertificatePublicKeyTypes,
    end: datetime,
    *,
    is_ca: bool,
    replaces: x509.Certificate | None = None,
) -> x509.CertificateBuilder:
    start = datetime.now(UTC) - _BACKDATE
    if replaces is not None:  # a host whose clock accepts the old certificate accepts this one
        start = min(start, replaces.not_valid_before_utc)
    # Strict verification, the default since Python 3.13, needs key usage and key identifiers.
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _save(
    directory: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> tuple[Path, Path]:
    """Create both files or neither."""
    cert_path, key_path = _files(directory, name)
    with ExitStack() as undo:
        for path, data, mode in (
            (key_path, _private_pem(key), 0o600),
            (cert_path, certificate.public_bytes(_PEM), 0o644),
        ):
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                undo.callback(path.unlink)
                file.write(data)
                file.flush()
                sync_data(file.fileno())
        sync_directory(directory)
        undo.pop_all()
    return cert_path, key_path
