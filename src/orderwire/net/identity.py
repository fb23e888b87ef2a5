"""The name and permissions that a certificate grants, as `orderwire:` subject alternative names."""

from collections import defaultdict
from collections.abc import Iterable
from urllib.parse import quote, unquote

import msgspec

_SCHEME = "orderwire:"
_ALL = "**"


class Identity(msgspec.Struct, frozen=True):
    """What the holder of a certificate may do. The default allows everything."""

    name: str | None = None
    """The holder is called NAME or `anything@NAME`. `None` allows any name."""
    publish: tuple[str, ...] = (_ALL,)
    subscribe: tuple[str, ...] = (_ALL,)
    total_order: bool = False
    """Whether a relay admits the holder although its topics are restricted."""

    @classmethod
    def from_uris(cls, uris: Iterable[str]) -> "Identity":
        """Parse a certificate's URIs. Any entry but a name restricts, so that a typo denies."""
        values: defaultdict[str, list[str]] = defaultdict(list)
        for uri in uris:
            if uri.lower().startswith(_SCHEME):
                key, _, value = uri[len(_SCHEME) :].partition("=")
                values[key].append(unquote(value))
        name = next(iter(values.pop("name", ())), None)
        if not values:
            return cls(name)
        return cls(
            name,
            tuple(values["publish"]),
            tuple(values["subscribe"]),
            values["total-order"] == ["yes"],
        )

    def uris(self) -> list[str]:
        """Return the URIs that `from_uris` parses."""
        entries = [] if self.name is None else [("name", self.name)]
        if self.restricted:
            entries += [("publish", pattern) for pattern in self.publish]
            entries += [("subscribe", pattern) for pattern in self.subscribe]
            entries.append(("total-order", "yes" if self.total_order else "no"))
        return [f"{_SCHEME}{key}={quote(value, safe='/*')}" for key, value in entries]

    @property
    def restricted(self) -> bool:
        """Whether some topic is denied."""
        return _ALL not in self.publish or _ALL not in self.subscribe

    def allows_name(self, name: str) -> bool:
        """Whether the holder may use this participant name."""
        return self.name in (None, name, name.rpartition("@")[2])

    def qualify(self, name: str) -> str:
        """Return a generated participant name in a form that the holder may use."""
        return name if self.allows_name(name) else f"{name}@{self.name}"
