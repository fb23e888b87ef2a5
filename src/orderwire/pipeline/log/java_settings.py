"""Translate the Java Kafka client's settings to librdkafka's, so connector jobs run unchanged."""

import os
import shlex
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from orderwire.base.java import find_java
from orderwire.pipeline.errors import OptionError

_RENAMED = {
    "fetch.max.wait.ms": "fetch.wait.max.ms",
    "max.request.size": "message.max.bytes",
    "receive.buffer.bytes": "socket.receive.buffer.bytes",
    "send.buffer.bytes": "socket.send.buffer.bytes",
    "ssl.keystore.certificate.chain": "ssl.certificate.pem",
    "ssl.keystore.key": "ssl.key.pem",
    "ssl.truststore.certificates": "ssl.ca.pem",
}
_WITHOUT_EFFECT = {
    "buffer.memory",
    "default.api.timeout.ms",
    "max.block.ms",
    "max.poll.records",
    "ssl.keystore.type",
    "ssl.truststore.type",
}
"""Tuning of the Java client's internals, and store types, which are detected from the content."""
_JKS_MAGIC = b"\xfe\xed\xfe\xed"
_PEM_MARK = b"-----BEGIN"
_KEYTOOL_SECONDS_MAX = 60


def translate(given: Mapping[str, str]) -> dict[str, str]:
    """Return librdkafka's settings; its own pass unchanged. Raises OptionError."""
    settings = {_RENAMED.get(k, k): v for k, v in given.items() if k not in _WITHOUT_EFFECT}
    for name in ("receive.buffer.bytes", "send.buffer.bytes"):
        if given.get(name) == "-1":  # the system's default
            del settings[_RENAMED[name]]
    if settings.get("ssl.endpoint.identification.algorithm") == "":
        settings["ssl.endpoint.identification.algorithm"] = "none"
    if "sasl.jaas.config" in settings:
        settings |= _login(settings.pop("sasl.jaas.config"))
    if "ssl.truststore.location" in settings:
        settings["ssl.ca.pem"] = _take_store(settings, "truststore")
    settings.pop("ssl.truststore.password", None)
    # librdkafka reads a PKCS #12 keystore itself, so that file may exist on the executors only.
    if os.access(settings.get("ssl.keystore.location", ""), os.R_OK):
        pem = _take_store(settings, "keystore")
        settings["ssl.certificate.pem"] = settings["ssl.key.pem"] = pem
    return settings


def _login(jaas: str) -> dict[str, str]:
    lexer = shlex.shlex(jaas, posix=True, punctuation_chars="=;")
    lexer.whitespace_split, lexer.commenters, lexer.escapedquotes = True, "", "\"'"
    try:
        module, _flag, *words = lexer
        fields = dict(zip(words[::3], words[2::3], strict=False))
        if module.endswith(("PlainLoginModule", "ScramLoginModule")):
            return {"sasl.username": fields["username"], "sasl.password": fields["password"]}
    except (KeyError, ValueError):
        pass
    raise OptionError(  # without the value, which holds a password
        "option kafka.sasl.jaas.config must name PlainLoginModule or ScramLoginModule, followed by "
        'required username="…" password="…"; for other mechanisms use librdkafka\'s sasl.* settings'
    )


def _take_store(settings: dict[str, str], kind: str) -> str:
    """Remove the settings of a PEM, PKCS #12 or JKS store, and return its content as PEM."""
    path = settings.pop(f"ssl.{kind}.location")
    password = settings.pop(f"ssl.{kind}.password", "")
    try:
        data = Path(path).read_bytes()
        if _PEM_MARK in data:
            return data[data.index(_PEM_MARK) :].decode()
        if data.startswith(_JKS_MAGIC):
            data, password = _from_jks(path, password)
        return _from_pkcs12(data, password, with_key=kind == "keystore")
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise OptionError(
            f"cannot read kafka.ssl.{kind}.location={path!r} on the driver: {error}. Give a PEM, "
            f"PKCS #12 or JKS file and check kafka.ssl.{kind}.password"
        ) from None


def _from_jks(path: str, password: str) -> tuple[bytes, str]:
    """Convert with Java's keytool; return the PKCS #12 data and its password."""
    keytool = Path(find_java("A JKS store")[0]).resolve().with_name("keytool")
    new = password or os.urandom(16).hex()  # a key keeps its password, which must be the same
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "store.p12")
        command = [str(keytool), "-importkeystore", "-srckeystore", path]
        command += ["-destkeystore", str(copy), "-deststoretype", "PKCS12"]
        command += ["-deststorepass:env", "NEW_PASSWORD", "-noprompt"]
        done = subprocess.run(
            command,
            input=f"{password}\n",
            env=os.environ | {"NEW_PASSWORD": new},
            capture_output=True,
            text=True,
            timeout=_KEYTOOL_SECONDS_MAX,
        )
        if done.returncode:
            raise ValueError(done.stdout.strip())
        return copy.read_bytes(), new


def _from_pkcs12(data: bytes, password: str, *, with_key: bool) -> str:
    from cryptography.hazmat.primitives import serialization as forms
    from cryptography.hazmat.primitives.serialization import pkcs12

    key, own, others = pkcs12.load_key_and_certificates(data, password.encode() or None)
    pem = b"".join(each.public_bytes(forms.Encoding.PEM) for each in (own, *others) if each)
    if not pem:
        raise ValueError("it holds no certificate")
    if key and with_key:
        pem += key.private_bytes(
            forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption()
        )
    return pem.decode()
