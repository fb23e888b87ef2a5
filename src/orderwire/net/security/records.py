"""Encrypted datagrams, built like DTLS 1.3 records (RFC 9147).

    type u8 · key id u32 · number u64 · length u16 · ciphertext · tag (16 bytes) · zero padding

The cipher is AES-128-GCM with the header as associated data. The nonce is the IV XOR the record
number, whose upper bits are the epoch. The key, the IV and the next epoch's secret are derived as
in TLS 1.3 (RFC 8446, sections 7.2 and 7.3). Segmentation offload adds the padding.
"""

import secrets
import struct

from orderwire.base import RemoteProtocolError
from orderwire.base.extras import optional_imports

with optional_imports():
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

UNICAST, MULTICAST = 0xE1, 0xE2
"""Record types. No plaintext datagram begins with these bytes."""
HEADER = struct.Struct("<BIQH")
HEADER_BYTES = HEADER.size
OVERHEAD_BYTES = HEADER_BYTES + 16

EPOCH_BITS = 22
"""A key protects 2**22 records, half of QUIC's limit for AES-GCM (RFC 9001, section 6.6)."""
EPOCHS_AHEAD_MAX = 16
REPLAY_WINDOW = 1_024
_WINDOW_MASK = (1 << REPLAY_WINDOW) - 1
_KEY = struct.Struct("<I32s")


def expand_label(secret: bytes, label: bytes, length: int) -> bytes:
    """HKDF-Expand-Label with an empty context."""
    label = b"tls13 " + label
    info = struct.pack(">HB", length, len(label)) + label + b"\0"
    return HKDFExpand(SHA256(), length, info).derive(secret)


class _Epoch:
    def __init__(self, secret: bytes) -> None:
        self.cipher = AESGCM(expand_label(secret, b"key", 16))
        self.iv = int.from_bytes(expand_label(secret, b"iv", 12))
        self.next_secret = expand_label(secret, b"traffic upd", 32)


def new_key() -> bytes:
    """Return a random key id and secret, for exactly one `Sealer`."""
    return secrets.token_bytes(_KEY.size)


class Sealer:
    """Encrypts one sender's datagrams."""

    def __init__(self, key: bytes, kind: int = UNICAST) -> None:
        self.key_id, secret = _KEY.unpack(key)
        self._kind = kind
        self._epoch = _Epoch(secret)
        self._number = 0
        self._update_at = 1 << EPOCH_BITS

    def seal(self, data: bytes) -> bytes:
        """Return the next record."""
        number = self._number
        self._number = number + 1
        if number == self._update_at:
            self._update_at += 1 << EPOCH_BITS
            self._epoch = _Epoch(self._epoch.next_secret)
        epoch = self._epoch
        header = HEADER.pack(self._kind, self.key_id, number, len(data))
        return header + epoch.cipher.encrypt((epoch.iv ^ number).to_bytes(12), data, header)


class Opener:
    """Decrypts the records of one `Sealer`, each at most once."""

    def __init__(self, key: bytes | memoryview) -> None:
        """Raises RemoteProtocolError."""
        if len(key) != _KEY.size:
            raise RemoteProtocolError(f"datagram key of {len(key)} bytes, expected {_KEY.size}")
        self.key_id, secret = _KEY.unpack(key)
        self._epochs = {0: _Epoch(secret)}
        self._highest = 0
        self._seen = 0
        """Bit i is set if record `_highest - i` was accepted."""

    def open(self, record: memoryview, number: int, length: int) -> bytes | str:
        """Return the plaintext, or the reason to drop the record: "altered" or "replayed".

        `number` and `length` are from its header. Only an authentic record moves the window.
        """
        age = self._highest - number
        if age >= REPLAY_WINDOW:
            return "replayed"
        end = OVERHEAD_BYTES + length
        padding = len(record) - end
        if padding and (padding < 0 or bytes(record[end:]) != bytes(padding)):
            return "altered"
        epoch = self._epochs.get(number >> EPOCH_BITS) or self._derive(number >> EPOCH_BITS)
        if epoch is None:
            return "altered"
        try:
            data = epoch.cipher.decrypt(
                (epoch.iv ^ number).to_bytes(12), record[HEADER_BYTES:end], record[:HEADER_BYTES]
            )
        except InvalidTag:
            return "altered"
        if age < 0:
            self._highest = number
            self._seen = (self._seen << -age | 1) & _WINDOW_MASK if -age < REPLAY_WINDOW else 1
        elif self._seen >> age & 1:
            return "replayed"
        else:
            self._seen |= 1 << age
        return data

    def open_run(self, records: memoryview, stride: int) -> list[bytes]:
        """Decrypt leading records of `stride` bytes, up to the first that is shorter or refused."""
        opened: list[bytes] = []
        for at in range(0, len(records) - OVERHEAD_BYTES + 1, stride):
            _, _, number, length = HEADER.unpack_from(records, at)
            data = self.open(records[at : at + stride], number, length)
            if isinstance(data, str):
                break
            opened.append(data)
            if length + OVERHEAD_BYTES != stride:
                break
        return opened

    def _derive(self, wanted: int) -> _Epoch | None:
        """Derive a later epoch, and discard those that have left the replay window."""
        if wanted > (self._highest >> EPOCH_BITS) + EPOCHS_AHEAD_MAX:
            return None
        for index in range(max(self._epochs), wanted):
            self._epochs[index + 1] = _Epoch(self._epochs[index].next_secret)
        oldest = (self._highest - REPLAY_WINDOW) >> EPOCH_BITS
        self._epochs = {index: each for index, each in self._epochs.items() if index >= oldest}
        return self._epochs[wanted]
