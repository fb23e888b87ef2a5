"""Enforces client quotas with token buckets.

A request is always served. If it overdraws a bucket, its response carries the time until the debt
is repaid, and the runtime reads nothing from the connection for that long.
"""

import math
from collections.abc import Iterable
from struct import Struct

import msgspec

from orderwire.base import NS_PER_S, Instant
from orderwire.base.caches import remember
from orderwire.broker.metadata.dynamic_config import Quota
from orderwire.broker.metadata.topic_config import INT32_MAX
from orderwire.broker.replies import Client, Reply, framed
from orderwire.kafka.api import Api
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.parts import joined

USER = "user"
CLIENT_ID = "client-id"
PRODUCE = "producer_byte_rate"
FETCH = "consumer_byte_rate"
REQUEST = "request_percentage"
QUOTA_KEYS = {
    PRODUCE: "Bytes per second of Produce requests.",
    FETCH: "Bytes per second of Fetch responses.",
    REQUEST: "Percentage of the broker's one request thread. It delays a client by at most 1 s.",
}
REFUSED_QUOTA_KEYS = {
    "controller_mutation_rate": "Restrict topic changes with ACLs.",
    "connection_creation_rate": "IP quotas are not supported; see connections_per_address_max.",
}
BURST_S = 10
"""A bucket holds this many seconds of its rate, like Kafka's default measurement window."""
BUCKETS_MAX = 100_000
"""Beyond this, the least recently used bucket is dropped."""
_HEAD = Struct(">hh4xh")
"""API key, version and the length of the client id."""
_BYTE_RATES: dict[int, str] = {ApiKey.PRODUCE: PRODUCE, ApiKey.FETCH: FETCH}
_ABSENT = False
"""An entity's user or client id when it has none. None is the default entity."""


class _Bucket:
    """The balance of the clients that share one quota, in bytes or nanoseconds."""

    __slots__ = ("_balance", "_updated", "rate")

    def __init__(self, rate: float, now: Instant) -> None:
        self.rate = rate
        self._balance = rate * BURST_S
        self._updated = now

    def balance(self, now: Instant) -> float:
        if now > self._updated:
            earned = self.rate * (now - self._updated) / NS_PER_S
            self._balance, self._updated = self._balance + earned, now
        self._balance = min(self._balance, self.rate * BURST_S)
        return self._balance

    def charge(self, amount: int, now: Instant, debt_max_s: float = math.inf) -> None:
        self._balance = max(self.balance(now) - amount, -self.rate * debt_max_s)

    def delay_ms(self, now: Instant) -> int:
        return math.ceil(min(max(-self.balance(now) / self.rate * 1_000, 0), INT32_MAX))


class QuotaMeter(msgspec.Struct, frozen=True, gc=False):
    """Charges one request to its client's quotas."""

    api: Api
    version: int
    traffic: _Bucket | None
    time: _Bucket | None

    def served(self, request_bytes: int, busy_ns: int, now: Instant) -> None:
        """Charge the request and the time that the broker spent on it."""
        if self.traffic is not None and self.api.key == ApiKey.PRODUCE:
            self.traffic.charge(request_bytes, now)
        if self.time is not None:
            self.time.charge(busy_ns, now, debt_max_s=1)

    def delay_ms(self, now: Instant) -> int:
        """Return how long the connection must stay muted."""
        return max(each.delay_ms(now) for each in (self.traffic, self.time) if each is not None)

    def answered(self, reply: Reply, now: Instant) -> Reply:
        """Charge the response, and return it with its throttle time set."""
        is_fetch = self.api.key == ApiKey.FETCH
        if self.traffic is not None and is_fetch:
            self.traffic.charge(reply.length, now)
        delay_ms = self.delay_ms(now)
        if not delay_ms or not reply.length:
            return reply
        body_at = 8 + self.api.response_header_version(self.version)
        parts = list(reply.parts)
        if is_fetch:  # the throttle time is its first field, and its records may be in files
            head = b""
            while len(head) < body_at + 4:
                head += joined([parts.pop(0)])
            parts.insert(0, head[:body_at] + delay_ms.to_bytes(4, "big") + head[body_at + 4 :])
        else:
            frame = memoryview(joined(parts))
            body, _ = self.api.decode_response(frame, body_at, self.version)
            if hasattr(body, "throttle_time_ms"):
                body = msgspec.structs.replace(body, throttle_time_ms=delay_ms)
                correlation_id = int.from_bytes(frame[4:8], "big", signed=True)
                parts = framed(self.api, self.version, correlation_id, body).parts
        return msgspec.structs.replace(reply, parts=parts)


class Quotas:
    """The quotas of one broker. Each broker enforces them on its own traffic."""

    def __init__(self, quotas: Iterable[Quota]) -> None:
        self._buckets: dict[tuple[str, str | None, str | None], _Bucket] = {}
        self.throttled = self.throttled_ms = 0
        """How often and for how long the runtime has muted a connection."""
        self.configure(quotas)

    def configure(self, quotas: Iterable[Quota]) -> None:
        """Replace the limits. Balances are kept, so a change grants no new burst."""
        self._limits = {
            (key, each.entity.get(USER, _ABSENT), each.entity.get(CLIENT_ID, _ABSENT)): limit
            for each in quotas
            for key, limit in each.limits.items()
        }
        self.active = bool(self._limits)
        """Whether any quota is set; if not, requests need no meter."""
        if not self.active:
            self._buckets.clear()

    def meter(self, client: Client, frame: memoryview, now: Instant) -> QuotaMeter | None:
        """Return the meter of a request, or None if no quota applies."""
        if len(frame) < _HEAD.size or client.is_stranger:
            return None
        key, version, length = _HEAD.unpack_from(frame)
        api = API_BY_KEY.get(key)
        if api is None or not api.oldest <= version <= api.newest:
            return None
        client_id = str(frame[_HEAD.size : _HEAD.size + max(length, 0)], "utf-8", "replace")
        time = self._bucket(REQUEST, client, client_id, now)
        traffic = None
        if key in _BYTE_RATES:
            traffic = self._bucket(_BYTE_RATES[key], client, client_id, now)
        return None if traffic is None and time is None else QuotaMeter(api, version, traffic, time)

    def fetch_bytes_max(self, client: Client, client_id: str, now: Instant) -> int:
        """Limit a fetch to the balance or one second's worth; 0 while the client is in debt."""
        bucket = self._bucket(FETCH, client, client_id, now)
        if bucket is None:
            return INT32_MAX
        balance = bucket.balance(now)
        return 0 if balance < 0 else int(max(balance, bucket.rate))

    def _bucket(self, key: str, client: Client, client_id: str, now: Instant) -> _Bucket | None:
        """Find the most specific quota, in Kafka's order of precedence."""
        user = client.principal.partition(":")[2]
        for by_user in (user, None, _ABSENT):
            for by_id in (client_id, None, _ABSENT):
                limit = self._limits.get((key, by_user, by_id))
                if limit is None:
                    continue
                rate = limit * NS_PER_S / 100 if key == REQUEST else limit
                shared_by = (
                    key,
                    None if by_user is _ABSENT else user,
                    None if by_id is _ABSENT else client_id[:1_000],
                )
                bucket = self._buckets.get(shared_by) or _Bucket(rate, now)
                bucket.rate = rate
                remember(self._buckets, shared_by, bucket, BUCKETS_MAX)
                return bucket
        return None
