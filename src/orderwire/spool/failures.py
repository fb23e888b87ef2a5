"""Why an append to the log has failed: the text for a user, and the error class for a program."""

from typing import Any, Self

import msgspec

from orderwire.base import PersistenceError


class AppendDeniedError(PersistenceError):
    """The brokers' ACLs do not allow the append."""


class LoginRejectedError(PersistenceError):
    """The brokers reject the login, so no topic can be appended."""


class Failure(msgspec.Struct, frozen=True):
    """Why a stream has stopped."""

    text: str
    kind: type[PersistenceError] = PersistenceError
    """The class of the error that the stream's writers raise."""

    def __str__(self) -> str:
        return self.text

    @classmethod
    def of(cls, error: Any) -> Self:
        """Describe a `KafkaError`."""
        name, text = error.name(), error.str()
        if name.endswith("AUTHORIZATION_FAILED"):
            if not name.startswith("TRANSACTIONAL_ID"):
                text += "; allow Write on that topic, and Create unless it exists"
            return cls(text, AppendDeniedError)
        if name in ("_AUTHENTICATION", "SASL_AUTHENTICATION_FAILED"):
            return cls(text, LoginRejectedError)
        return cls(text)

    def in_context(self, context: str) -> Self:
        """Prefix the text with what was attempted."""
        return msgspec.structs.replace(self, text=f"{context}: {self.text}")


class Superseded(Failure, frozen=True):
    """A stream has ended with its writer's membership of a group."""
