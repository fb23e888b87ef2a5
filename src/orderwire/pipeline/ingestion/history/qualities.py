"""The quality of imported readings. Programs disagree about it: 0 is good or bad."""

import re
from functools import lru_cache

from orderwire.pipeline.decoding.formats.tags.lists import KEPWARE
from orderwire.pipeline.decoding.formats.tags.values import quality_of
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.templates import CACHE_SIZE, with_stars

_NUMBER = re.compile(r"[-+]?\d+(\.\d*)?|0x[0-9a-f]+", re.ASCII | re.IGNORECASE)
_ZERO_FRACTION = re.compile(r"(?<=\d)[.,]0+$")
"""A spreadsheet or pandas may write the quality 192 as 192.0."""
_LIKE_QUALITY = re.compile(
    r"(^|[\W_]|opc)(quality(.?code)?|status.?code|validity)$", re.IGNORECASE
).search
_GUESSED = (
    "the quality {} is a number, and only 192 was taken as good, as in OPC DA; name the good "
    "values with --good-quality"
)
_UNUSED = "{} was stored as a reading; if it is the others' quality, name it with --quality-field"
_MISSING = (
    "it has no quality{}; check --quality-field, or add --good-quality '' if such lines are good"
)


class Qualities:
    """Applies the options `quality_field` and `good_quality` to the lines of one file."""

    def __init__(self, options: ImportOptions, warnings: list[LineError]) -> None:
        self.is_given = bool(options.quality_field or options.good_quality)
        self._options = options
        self._warnings = warnings
        fields = [options.quality_field] if options.quality_field else []
        self.is_field = lru_cache(CACHE_SIZE)(with_stars(fields, re.IGNORECASE).fullmatch)
        self._is_good = with_stars(options.good_quality, re.IGNORECASE).fullmatch
        self.word_of = lru_cache(CACHE_SIZE)(self._word_of)
        self.check_unused = lru_cache(CACHE_SIZE)(self._check_unused)
        self.has_good = False
        self.first_bad = ""
        """This and `has_good` are those of `LineTally`."""

    def field_of(self, name: str) -> str:
        """Return the field with the quality of a reading, in lower case."""
        return self._options.quality_field.replace("*", name).lower()

    def _word_of(self, stated: str) -> str | None:
        """Return the column `quality`, given the text of a line's quality. Raises LineError."""
        if not stated:
            if self.is_given and not self._is_good(""):
                field = self._options.quality_field
                raise LineError(_MISSING.format(" in {}" if field else ""), field)
            self.has_good = True
            return None
        if self._options.good_quality:
            plain = _ZERO_FRACTION.sub("", stated)
            word = None if self._is_good(stated) or self._is_good(plain) else quality_of(plain, ())
        else:
            word = quality_of(stated, KEPWARE.good)
            if _NUMBER.fullmatch(stated):
                self._warnings.append(LineError(_GUESSED, stated))
        self.has_good |= word is None
        self.first_bad = self.first_bad or word or ""
        return word

    def _check_unused(self, fields: tuple[str, ...]) -> None:
        """Warn if a field of a line without a quality seems to be one."""
        has_value = any(each.lower().startswith("value") for each in fields)
        for each in () if self._options.quality_field else fields:
            if _LIKE_QUALITY(each) or (has_value and each.lower() == "status"):
                self._warnings.append(LineError(_UNUSED, each))
                return
