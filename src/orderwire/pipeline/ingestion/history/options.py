"""The options that decide which readings a line has."""

import msgspec

from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.kinds import Notation
from orderwire.pipeline.decoding.options import FLAGS

DATE_ORDERS = ("dmy", "mdy", "ymd")


class ImportOptions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The validated options of `import_history`, which documents them. Empty means not given."""

    topic: str = ""
    time_field: tuple[str, ...] = ()
    time_zone: str = ""
    date_order: str = ""
    epoch_unit: str = ""
    csv_delimiter: str = ""
    decimal_comma: bool = False
    charset: str = ""
    tag_list: tuple[str, ...] = ()
    remembered: Notation | None = None
    """How the table's ingest reads payloads."""

    def tag_settings(self) -> TagSettings:
        """Return the settings for payloads. Raises OptionError."""
        given = Notation(
            time_fields=self.time_field,
            time_zone=self.time_zone,
            epoch_units=(("", self.epoch_unit),) if self.epoch_unit else (),
            decimal_comma=self.decimal_comma,
            tag_lists=self.tag_list,
        )
        return TagSettings.of(given.after(self.remembered or Notation()))

    def as_flags(self) -> str:
        """Spell the given options as on the command line."""
        words = []
        for name, value in msgspec.structs.asdict(self).items():
            if value and name != "remembered":
                for each in value if isinstance(value, tuple) else [value]:
                    words += [FLAGS.option(name)] if each is True else [FLAGS.option(name), each]
        return " ".join(words)
