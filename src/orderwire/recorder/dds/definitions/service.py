"""A client of `~/get_type_description`, which ROS 2 nodes serve since Jazzy.

A node describes only the types that it publishes or subscribes to. The client sends its request to
every node in a process that has such an endpoint. It does not match responses with requests,
because a description identifies itself by its hash. A node responds only while it spins, so
requests are repeated for as long as the type is wanted.

ROS 2's middlewares map services to DDS differently. rmw_fastrtps sends the bare message, and
rmw_cyclonedds puts a client id and a number before it. Nodes on other middlewares get no request.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator

from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.dds.naming import TypeId, type_id
from orderwire.recorder.dds.readers import READER_SAMPLES_MAX
from orderwire.recorder.report import Report
from orderwire.records.node_graph import participant_of
from orderwire.records.schemas import Schema, SchemaError

RETRY_MIN_S = 0.25
RETRY_MAX_S = 4.0
REQUESTS_MAX = 4
"""Requests to one node per call of `request`. A service's queue holds ten."""
OPENED_MAX = 8
"""Clients that one call opens or closes, so that it does not block the event loop."""
_REQUEST_TYPE = "type_description_interfaces::srv::dds_::GetTypeDescription_Request_"
_RESPONSE_TYPE = "type_description_interfaces::srv::dds_::GetTypeDescription_Response_"
_HEADER_BYTES = {"010f": 0, "0110": 16}
"""Before each message, by the vendor id with which a GUID begins: Fast DDS and Cyclone DDS."""
_VENDOR_DIGITS = 4
_ENCAPSULATION_BYTES = 4


class _Client:
    """The endpoints for one node's service."""

    def __init__(self, node: DdsNode, requests: DdsEndpoint, responses: DdsEndpoint) -> None:
        """Create a reader and a writer that match the service's own endpoints. Raises OSError."""
        self._node = node
        self._header_bytes = _HEADER_BYTES[_vendor(requests)]
        self._retries: dict[TypeId, tuple[float, float]] = {}
        """When each request is next due, and the pause after that."""
        self._reader = node.reader(responses.profile, READER_SAMPLES_MAX)
        try:
            self._writer = node.writer(requests.profile, depth=REQUESTS_MAX)
        except OSError:
            node.delete(self._reader)
            raise
        node.discovery.add(self._reader.id)

    def request(self, wanted: Collection[TypeId], now_s: float) -> None:
        """Send the requests that are due, longest waiting first."""
        from orderwire.records.schemas.ros2_description import encode_request

        self._retries = {each: self._retries.get(each, (0.0, RETRY_MIN_S)) for each in wanted}
        for each in sorted(wanted, key=self._retries.__getitem__)[:REQUESTS_MAX]:
            due_s, pause_s = self._retries[each]
            if due_s > now_s:
                return
            self._retries[each] = now_s + pause_s, min(2 * pause_s, RETRY_MAX_S)
            data = bytearray(encode_request(each.name, each.type_hash))
            data[_ENCAPSULATION_BYTES:_ENCAPSULATION_BYTES] = bytes(self._header_bytes)
            self._node.write(self._writer.id, bytes(data) + bytes(-len(data) % 4))

    def responses(self) -> Iterator[bytes]:
        """Yield the responses that have arrived, also those for other clients."""
        for data, *_ in self._node.take_labelled(self._reader.id):
            yield data[:_ENCAPSULATION_BYTES] + data[_ENCAPSULATION_BYTES + self._header_bytes :]

    @property
    def can_close(self) -> bool:
        """Whether `close` would return at once.

        Deleting a writer blocks while it has unacknowledged samples.
        """
        return self._node.is_acknowledged(self._writer)

    def close(self) -> None:
        self._node.discovery.discard(self._reader.id)
        self._node.delete(self._writer)
        self._node.delete(self._reader)


class TypeService:
    """Requests type definitions from the nodes that discovery reports.

    It has endpoints only while a type is wanted.
    """

    def __init__(self, node: DdsNode, report: Report) -> None:
        self._node = node
        self._report = report
        self._users: dict[int, tuple[TypeId, str]] = {}
        """The type and participant of each endpoint with a type hash, by its handle."""
        self._request_readers: dict[int, DdsEndpoint] = {}
        """The services' own endpoints by handle, as in the next field."""
        self._response_writers: dict[int, DdsEndpoint] = {}
        self._clients: dict[int, _Client] = {}
        """By the handle of the service's reader."""
        self.requested: set[TypeId] = set()
        """The wanted types that some node could describe, at the last `request`."""

    def update(self, handle: int, endpoint: DdsEndpoint | None, writes: bool) -> None:
        """Apply a result of `DdsNode.discovered`."""
        if endpoint is None:
            self._users.pop(handle, None)
            self._request_readers.pop(handle, None)
            self._response_writers.pop(handle, None)
        elif (endpoint.profile.type_name, writes) == (_REQUEST_TYPE, False):
            if not endpoint.bridge:
                self._request_readers[handle] = endpoint
        elif (endpoint.profile.type_name, writes) == (_RESPONSE_TYPE, True):
            if not endpoint.bridge:
                self._response_writers[handle] = endpoint
        elif endpoint.profile.type_hash:
            self._users[handle] = type_id(endpoint.profile), participant_of(endpoint.guid)

    def request(self, wanted: Collection[TypeId], now_s: float) -> None:
        """Send the requests that are due, and close the clients that are no longer needed."""
        self.requested = set()
        unused = set(self._clients)
        clients_max = len(self._clients) + OPENED_MAX
        for requests, responses, types in self._services(wanted) if wanted else ():
            self.requested |= types
            unused.discard(requests.handle)
            if requests.handle not in self._clients and len(self._clients) < clients_max:
                try:
                    self._clients[requests.handle] = _Client(self._node, requests, responses)
                except OSError as error:
                    self._report.warn(f"cannot request a type's definition: {error}")
            if client := self._clients.get(requests.handle):
                client.request(types, now_s)
        for handle in [each for each in unused if self._clients[each].can_close][:OPENED_MAX]:
            self._clients.pop(handle).close()

    def take(self, wanted: Collection[TypeId]) -> dict[TypeId, Schema]:
        """Return the wanted definitions that have arrived."""
        from orderwire.records.schemas.ros2_description import TypeDescription

        found: dict[TypeId, Schema] = {}
        for client in self._clients.values():
            for response in client.responses():
                try:
                    if description := TypeDescription.from_response(response):
                        described = TypeId(description.name, description.type_hash)
                        if described in wanted and described not in found:
                            found[described] = description.schema()
                except SchemaError as error:
                    self._report.warn(f"cannot use a node's description of a type: {error}")
        return found

    def _services(
        self, wanted: Collection[TypeId]
    ) -> Iterator[tuple[DdsEndpoint, DdsEndpoint, set[TypeId]]]:
        """Yield each service's reader and writer, with the wanted types that its process uses."""
        used: dict[str, set[TypeId]] = defaultdict(set)
        for each, participant in self._users.values():
            if each in wanted:
                used[participant].add(each)
        vendors: dict[str, set[str]] = defaultdict(set)
        for reader in self._request_readers.values():
            vendors[reader.profile.topic].add(_vendor(reader))
        writers = {each.profile.topic: each for each in self._response_writers.values()}
        for reader in self._request_readers.values():
            types = used.get(participant_of(reader.guid))
            writer = writers.get(_response_topic(reader.profile))
            # Nodes with one name share the topic, and must all understand the request.
            is_safe = len(vendors[reader.profile.topic]) == 1 and _vendor(reader) in _HEADER_BYTES
            if types and writer and is_safe:
                yield reader, writer, types


def _vendor(endpoint: DdsEndpoint) -> str:
    return endpoint.guid[:_VENDOR_DIGITS]


def _response_topic(requests: Profile) -> str:
    service = requests.topic.removeprefix("rq/").removesuffix("Request")
    return f"rr/{service}Reply"
