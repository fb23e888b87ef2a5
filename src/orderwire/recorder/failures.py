"""Why an append to the log has failed: the text for a user, and the error class for a program."""

from typing import Any, Self

from orderwire.kernel import PersistenceError


class AppendDeniedError(PersistenceError):
    """The brokers' ACLs do not allow the append."""


class LoginRejectedError(PersistenceError):
    """The brokers reject the login, so no topic can be appended."""


class Failure(str):
    """A stream's `failure` that comes from Kafka."""

    kind: type[PersistenceError] = PersistenceError
    """The class of the error that the stream's writers raise."""

    @classmethod
    def of(cls, error: Any) -> Self:
        """Describe a `KafkaError`."""
        failure = cls(error.str())
        if error.name().endswith("AUTHORIZATION_FAILED"):
            if not error.name().startswith("TRANSACTIONAL_ID"):
                failure = cls(f"{failure}; allow Write on that topic, and Create unless it exists")
            failure.kind = AppendDeniedError
        elif error.name() in ("_AUTHENTICATION", "SASL_AUTHENTICATION_FAILED"):
            failure.kind = LoginRejectedError
        return failure


def kind_of(failure: str) -> type[PersistenceError]:
    """Return the class of the error that reports a stream's failure."""
    return failure.kind if isinstance(failure, Failure) else PersistenceError


def in_context(context: str, failure: str) -> Failure:
    """Prefix a failure with what was attempted, and keep its kind."""
    described = Failure(f"{context}: {failure}")
    described.kind = kind_of(failure)
    return described
