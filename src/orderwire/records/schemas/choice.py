"""Chooses among definitions of one type by the payloads that they decode."""

from collections.abc import Sequence

from orderwire.records.schemas.fields import Fit, SchemaError
from orderwire.records.schemas.schema import Schema

SIZES_MAX = 32
"""One payload of each size is decoded, up to this many."""
FAILURES_MAX = 8


class Choice:
    """Narrows down the candidate definitions of a type, payload by payload.

    One payload may not decide, as when the definitions differ in the items of an empty list.

    Attributes:
        is_settled (bool): Whether further payloads need no `check`.
    """

    def __init__(self, candidates: Sequence[Schema]) -> None:
        """Start with all candidates, the most likely one first."""
        self._candidates = candidates
        self._sizes: set[int] = set()
        self._failures = 0
        self.is_settled = False

    @property
    def schema(self) -> Schema:
        """The best candidate so far."""
        return self._candidates[0]

    def check(self, payload: bytes) -> None:
        """Keep the candidates that decode a payload. If none does, raise SchemaError instead."""
        if len(payload) in self._sizes:
            return
        fitting = []
        reasons = []
        for each in self._candidates:
            try:
                each.decode(payload)
            except SchemaError as error:
                reasons.append(str(error))
            else:
                fitting.append(each)
        if not fitting:
            self._failures += 1
            self.is_settled = self._failures >= FAILURES_MAX
            raise SchemaError(reasons[0])
        # Another candidate's last field can look like spare bytes, and the reverse.
        self._candidates = sorted(fitting, key=lambda each: _is_inexact(each, payload))
        self._sizes.add(len(payload))
        self.is_settled = len(fitting) == 1 or len(self._sizes) >= SIZES_MAX


def _is_inexact(schema: Schema, payload: bytes) -> bool:
    try:
        schema.reader()(payload, Fit.EXACT)
    except SchemaError:
        return True
    return False
