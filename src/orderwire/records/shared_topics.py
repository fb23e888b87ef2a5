"""Finds a topic's records in the Kafka topics that several topics share."""

from collections.abc import Mapping

from orderwire.base.names import is_name, overlap, topic_name
from orderwire.records.names import parse_shared, split_key


class SharedName:
    """A name or a pattern that a user has given. A name may be spelled as in MQTT."""

    def __init__(self, given: str) -> None:
        self.is_pattern = not {"*", "**"}.isdisjoint(given.split("/"))
        self._text = given if self.is_pattern or is_name(given) else topic_name(given)
        self._key_start = self._text.partition("*")[0].removesuffix("/").encode()

    def kafka_topics(self, aliases: Mapping[str, str]) -> list[str]:
        """Return the shared Kafka topics that may hold its records."""
        written = {parse_shared(alias) for alias, stored in aliases.items() if stored}
        found = {topic for pattern, topic in filter(None, written) if overlap(pattern, self._text)}
        return sorted(found)

    def matches(self, key: bytes | None) -> bool:
        """Whether a record of such a Kafka topic is one of them."""
        if key is None or not key.startswith(self._key_start):
            return False
        name, _ = split_key(key)
        return overlap(self._text, name) if self.is_pattern else name == self._text
