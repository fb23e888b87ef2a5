"""Validates the arguments of a write, and passes the sample on. Every write takes this path."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from threading import get_ident
from typing import Any

from orderwire.base import (
    BufferFullError,
    LocalProtocolError,
    MessageTooLargeError,
    PayloadTypeError,
)
from orderwire.messaging.bursts.sending import Coalescer, OutletState
from orderwire.messaging.envelopes import HEADERS_BYTES_MAX, KEY_BYTES_MAX, HeaderValues, Key
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.process.stalls import LoopBlockedError
from orderwire.messaging.samples import Written
from orderwire.messaging.serialization import direct_encoder
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.records.samples import Envelope, decode_headers, encode_headers

DATA_BYTES_MAX = _DATA_BYTES_MAX = 64 << 20
"""Maximum payload size, 64 MiB."""
_LARGE_BYTES = LARGE_BYTES
_NO_META = None
_NO_KEYS = None

Data = bytes | memoryview


class WriterBase:
    """The per-message part of `Writer`."""

    def __init__(
        self,
        name: str,
        encode: Callable[[Any], bytes] | None,
        outlet: OutletState,
        coalescer: Coalescer | None,
    ) -> None:
        self._owner = LoopThread()
        self._name = name
        self._encode = direct_encoder(encode)
        self._state = outlet
        self._coalescer = coalescer
        """None if `_send` must see every sample."""
        self._tap: Callable[[Sequence[Envelope]], None] | None = None
        """Takes written samples while the web console follows the topic."""
        self._send_one: Callable[..., Written | None] | None = None
        """Replaces `_send` for a single sample, and takes the arguments of `_pass_on`."""
        self._ready = False
        """Whether the writer is open and has been prepared."""
        loop = self._owner.loop
        self._acquire: Any = None
        self._release: Any = None
        self._inside: set[int] = set()
        if isinstance(loop, SharedLoop) and loop.appends_atomically:
            self._acquire = loop.lock.acquire
            self._release = loop.lock.release
            self._inside = loop._inside

    def _prepare(self) -> None:
        """Set `_ready`, or raise if this thread cannot write."""
        raise NotImplementedError

    def _own_lifetime_ns(self, lifetime_ms: float | None) -> int | None:
        raise NotImplementedError

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        raise NotImplementedError

    def _send_from_thread(
        self,
        envelopes: list[Envelope],
        lifetime_ms: float | None,
        timeout_s: float | None,
        blocked: LoopBlockedError | None = None,
    ) -> list[Written]:
        raise NotImplementedError

    def _write(
        self, data: Any, key: Any, headers: Any, lifetime_ms: Any, loop: SharedLoop | None
    ) -> Written | None:
        """Write on the event loop, or as a guest of `loop`."""
        if loop is None and (not self._ready or get_ident() != self._owner.ident):
            self._prepare()
        if self._encode is not None:
            data = self._encode(data)
        if type(data) is bytes or (view := _large_view(data)) is None:
            return self._write_payload(self._checked(data), key, headers, lifetime_ms, loop)
        try:
            return self._write_payload(view, key, headers, lifetime_ms, loop)
        finally:
            view.release()  # it has been copied

    def _write_payload(
        self, payload: Data, key: Any, headers: Any, lifetime_ms: Any, loop: SharedLoop | None
    ) -> Written | None:
        if key is not None:
            key = checked_key(key)
        if headers is not None:
            headers = checked_headers(headers)
        lifetime_ns = None if lifetime_ms is None else self._own_lifetime_ns(lifetime_ms)
        if loop is None:
            return self._pass_on(payload, key, headers, lifetime_ns)
        if self._owner.ident is None:
            self._owner.require_guest()
        if self._coalescer is not None and self._acquire is not None and self._acquire(False):
            coalescer = self._coalescer
            written = None
            try:
                if self._ready and coalescer is not None and self._tap is None:
                    written = coalescer.append(self._state, payload, key, headers, None)
                    if written is not None:
                        return written
                    written = self._send_directly(coalescer, payload, key, headers)
            finally:
                self._release()
            if written is not None:
                if coalescer.is_blocked():
                    loop.visit_or_post(coalescer.watch_blocked)
                return written
        if (pacing := self._state.pacing) is not None:
            pacing.enter()
        written = loop.visit(self._prepare_and_pass_on, payload, key, headers, lifetime_ns)
        if (pacing := self._state.pacing) is not None:
            pacing.leave()
        return written

    def _send_directly(
        self, coalescer: Coalescer, data: Data, key: bytes | None, headers: bytes | None
    ) -> Written | None:
        """Send under the loop's lock. The write of a finalizer that interrupts it is queued."""
        me = get_ident()
        if me in self._inside:
            return None
        self._inside.add(me)
        try:
            return coalescer.send_directly(self._state, data, key, headers, _NO_META)
        finally:
            self._inside.discard(me)

    def _prepare_and_pass_on(
        self, data: Data, key: bytes | None, headers: bytes | None, lifetime_ns: int | None
    ) -> Written | None:
        if not self._ready:
            self._prepare()
        return self._pass_on(data, key, headers, lifetime_ns)

    def _pass_on(
        self, data: Data, key: bytes | None, headers: bytes | None, lifetime_ns: int | None
    ) -> Written | None:
        if self._coalescer is not None:
            written = self._coalescer.write(self._state, data, key, headers, _NO_META, lifetime_ns)
        elif self._send_one is not None:
            payload = data if type(data) is bytes else bytes(data)
            written = self._send_one(payload, key, headers, lifetime_ns)
        else:
            sent = self._send([_envelope(data, key, headers)], lifetime_ns)
            written = sent[0][0] if sent else None
        if self._tap is not None:
            self._tap([_envelope(data, key, headers)])
        return written

    def _payload(self, data: Any) -> bytes:
        return self._checked(data if self._encode is None else self._encode(data))

    def _checked(self, data: Any) -> bytes:
        if type(data) is bytearray:
            data = bytes(data)
        elif type(data) is not bytes:
            if not isinstance(data, bytes | bytearray | memoryview):
                raise PayloadTypeError(
                    f"topic {self._name!r} takes bytes, got {type(data).__name__}: encode it,"
                    " or give the topic encode=… and decode=…"
                )
            data = memoryview(data).tobytes()
        if len(data) > _DATA_BYTES_MAX:
            raise MessageTooLargeError(
                f"payload of {len(data)} bytes is too large for one message, at most "
                f"{DATA_BYTES_MAX} (DATA_BYTES_MAX); split it into smaller messages"
            )
        payload: bytes = data
        return payload

    def _batch(
        self, data: Iterable[Any], key: Key, headers: HeaderValues, keys: Iterable[Key] | None
    ) -> list[Envelope]:
        payloads = [self._payload(each) for each in data]
        if (total := sum(map(len, payloads))) > DATA_BYTES_MAX:
            raise MessageTooLargeError(
                f"batch of {total} bytes is too large, at most {DATA_BYTES_MAX} "
                "(DATA_BYTES_MAX); split it into smaller batches"
            )
        return wrap(payloads, key, headers, keys)


class BlockingWriter:
    """The per-message part of `sync.Writer`."""

    def __init__(self, writer: WriterBase, loop: SharedLoop) -> None:
        self._writer = writer
        self._loop = loop

    def write(
        self,
        data: Any,
        *,
        key: Key = None,
        headers: HeaderValues = None,
        lifetime_ms: float | None = None,
        timeout_s: float | None = None,
    ) -> Written | None:
        """Send a message, waiting up to `timeout_s` if the send buffer is full.

        Returns:
            The message's sequence number and timestamp, or `None` if no reader is matched. Also
            `None` if the write was queued, because the event loop is blocked or is the caller.

        Raises:
            TimeoutError: The buffer stayed full. Nothing was sent.
        """
        try:
            return self._writer._write(data, key, headers, lifetime_ms, self._loop)
        except (BufferFullError, LoopBlockedError) as error:
            blocked = blocked_by(error)
        envelopes = self._writer._batch((data,), key, headers, _NO_KEYS)
        written = self._writer._send_from_thread(envelopes, lifetime_ms, timeout_s, blocked)
        return written[0] if written else None


def blocked_by(error: Exception) -> LoopBlockedError | None:
    """Return the error of a refused write if the loop was blocked, and None for a full buffer."""
    error.__traceback__ = None  # its frames would keep the caller's buffer in a reference cycle
    return error if isinstance(error, LoopBlockedError) else None


def _envelope(data: Data, key: bytes | None, headers: bytes | None) -> Envelope:
    return Envelope(bytes(data), key, None if headers is None else decode_headers(headers))


def _large_view(data: Any) -> memoryview | None:
    """Return the bytes of a contiguous buffer that is worth copying only once."""
    if type(data) is bytearray:
        return memoryview(data) if _LARGE_BYTES <= len(data) <= _DATA_BYTES_MAX else None
    if type(data) is memoryview and _LARGE_BYTES <= data.nbytes <= _DATA_BYTES_MAX:
        return data.cast("B") if data.c_contiguous else None
    return None


def wrap(
    data: Sequence[bytes], key: Key, headers: HeaderValues, keys: Iterable[Key] | None = None
) -> list[Envelope]:
    """Validate the keys and headers of a write and copy them. Raises `LocalProtocolError`."""
    encoded = None if headers is None else checked_headers(headers)
    checked = None if encoded is None else decode_headers(encoded)
    if keys is None:
        shared = checked_key(key)
        return [Envelope(each, shared, checked) for each in data]
    if key is not None or isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise LocalProtocolError(
            "pass either key= for the whole batch, or keys=[…] with one key per payload"
        )
    own = [checked_key(each) for each in keys]
    if len(own) != len(data):
        raise LocalProtocolError(f"{len(own)} keys for {len(data)} payloads; pass one per payload")
    return [Envelope(each, its, checked) for each, its in zip(data, own, strict=True)]


def checked_key(key: Any) -> bytes | None:
    """Return a key as bytes. Raises `LocalProtocolError`."""
    if key is None:
        return None
    checked = key if type(key) is bytes else _as_bytes(key, "a key", None)
    if len(checked) > KEY_BYTES_MAX:
        raise MessageTooLargeError(
            f"key of {len(checked)} bytes is too large, at most {KEY_BYTES_MAX}"
        )
    return checked


def checked_headers(headers: Any) -> bytes | None:
    """Return encoded headers, or None if there are none. Raises `LocalProtocolError`."""
    if type(headers) is not dict and not isinstance(headers, Mapping):
        raise PayloadTypeError(
            f"headers must be a mapping such as {{'unit': b'bar'}}, got {type(headers).__name__}"
        )
    given = headers if type(headers) is dict else dict(headers)
    checked = {}
    for name, value in given.items():
        if not isinstance(name, str):
            raise PayloadTypeError(f"header name {name!r} must be a str")
        if type(name) is not str:
            name = _as_bytes(name, "a header name", None).decode()
        checked[name] = value if type(value) is bytes else _as_bytes(value, "header", name)
    if not checked:
        return None
    try:
        encoded = encode_headers(checked)
    except UnicodeEncodeError as error:
        raise PayloadTypeError(f"a header name cannot be encoded as UTF-8: {error}") from None
    if len(encoded) > HEADERS_BYTES_MAX:
        raise MessageTooLargeError(
            f"headers of {len(encoded)} bytes are too large, at most {HEADERS_BYTES_MAX}; move the "
            "data into the payload"
        )
    return encoded


def _as_bytes(value: object, what: str, name: str | None) -> bytes:
    try:
        if isinstance(value, str):
            return value.encode()
        if isinstance(value, bytes | bytearray | memoryview):
            return memoryview(value).tobytes()
        problem = f"must be bytes or str, got {type(value).__name__}"
    except UnicodeEncodeError as error:
        problem = f"cannot be encoded as UTF-8: {error}"
    raise PayloadTypeError(f"{what} {problem}" if name is None else f"{what} {name!r} {problem}")
