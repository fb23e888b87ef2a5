"""A client of the Kafka protocol that sends what a test wants, sensible or not."""

import socket
import struct
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any

from polling import DEADLINE_S

from orderwire.kafka.apis import API_BY_KEY
from orderwire.kafka.error_codes import ErrorCode
from orderwire_lab.chaos.waiting import attempts

PASSES = frozenset(
    {
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        ErrorCode.OFFSET_NOT_AVAILABLE,
    }
)
"""What is no failure: the same broker may well do later what it cannot now."""


def fetch_errors(response: Any) -> list[int]:
    """Every partition's."""
    return [part.error_code for topic in response.responses for part in topic.partitions]


def group_errors(response: Any) -> list[int]:
    """The error of a group coordinator's response."""
    return [response.error_code]


def metadata_errors(response: Any) -> list[int]:
    """Every topic's and every partition's."""
    return [one.error_code for topic in response.topics for one in (topic, *topic.partitions)]


def produce_errors(response: Any) -> list[int]:
    """Every partition's."""
    return [part.error_code for topic in response.responses for part in topic.partition_responses]


def encode_request(key: int, version: int, body: Any, client_id: str, correlation: int) -> bytes:
    """Return a request's frame, with its length."""
    api, name = API_BY_KEY[key], client_id.encode()
    head = struct.pack(">hhih", key, version, correlation, len(name)) + name
    if api.request_header_version(version) == 2:
        head += b"\0"
    data = head + api.encode_request(body, version)
    return struct.pack(">i", len(data)) + data


def decode_response(key: int, version: int, data: bytes | bytearray) -> Any:
    """Decode a response's frame, without its length."""
    api = API_BY_KEY[key]
    at = 5 if api.response_header_version(version) else 4
    body, end = api.decode_response(memoryview(data), at, version)
    assert end == len(data), f"{len(data) - end} bytes behind the response"
    return body


class RawClient:
    """One connection, blocking, with a time limit on every read."""

    def __init__(self, address: str, seconds: float = DEADLINE_S) -> None:
        host, _, port = address.partition(",")[0].rpartition(":")
        self.socket = socket.create_connection((host, int(port)), seconds)
        self._correlation = 0

    def frame(self, key: int, version: int, body: Any, client_id: str = "raw") -> bytes:
        """Encode one request frame."""
        self._correlation += 1
        return encode_request(key, version, body, client_id, self._correlation)

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def exactly(self, size: int) -> bytes:
        """Read this many bytes; EOFError when the connection ends first."""
        data = bytearray()
        while len(data) < size:
            piece = self.socket.recv(size - len(data))
            if not piece:
                raise EOFError(f"the broker closed after {len(data)} of {size} bytes")
            data += piece
        return bytes(data)

    def response(self, key: int, version: int) -> Any:
        """Read and decode the next response."""
        data = self.exactly(int.from_bytes(self.exactly(4), "big"))
        self.last_correlation = int.from_bytes(data[:4], "big")
        return decode_response(key, version, bytearray(data))

    def call_api(self, key: int, version: int, body: Any) -> Any:
        """Send one request and return its response."""
        self.send(self.frame(key, version, body))
        return self.response(key, version)

    def call_with_retries(
        self, key: int, version: int, body: Any, errors: Callable[[Any], Iterable[int]]
    ) -> Any:
        """Ask as clients do: again while one of a response's errors is one that passes.

        After `DEADLINE_S` seconds the response is returned as it is.
        """
        for _ in attempts(DEADLINE_S, 0.05):
            response = self.call_api(key, version, body)
            if PASSES.isdisjoint(errors(response)):
                break
        return response

    def is_closed(self) -> bool:
        """Whether the broker closes the connection (waits for it)."""
        try:
            return self.socket.recv(1) == b""
        except ConnectionResetError:
            return True

    def close(self) -> None:
        self.socket.close()

    def __enter__(self) -> "RawClient":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
