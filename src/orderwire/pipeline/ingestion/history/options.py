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
    topic_zones: tuple[str, ...] = ()
    """The values of `time_zone` that have a pattern."""
    tag: tuple[str, ...] = ()
    quality_field: str = ""
    good_quality: tuple[str, ...] = ()

    def tag_settings(self) -> TagSettings:
        """Return the settings for payloads. Raises OptionError."""
        remembered = self.remembered or Notation()
        given = Notation(
            time_fields=self.time_field,
            time_zone=self.time_zone,
            topic_zones=self.topic_zones + (() if self.time_zone else remembered.topic_zones),
            epoch_units=(("", self.epoch_unit),) if self.epoch_unit else (),
            decimal_comma=self.decimal_comma,
            tag_lists=self.tag_list,
        )
        # The lines are already text, so the character set of live payloads does not apply.
        return TagSettings.of(msgspec.structs.replace(given.after(remembered), charset=""))

    def naming(self) -> tuple[tuple[str, ...], str]:
        """Return the options that decide which tags a line has."""
        return self.tag, self.quality_field

    def as_flags(self) -> str:
        """Spell the given options as on the command line."""
        words: list[str] = []
        for name, value in msgspec.structs.asdict(self).items():
            if value and name != "remembered":
                flag = FLAGS.option("time_zone" if name == "topic_zones" else name)
                for each in value if isinstance(value, tuple) else [value]:
                    words += [flag] if each is True else [flag, each]
        return " ".join(words)
