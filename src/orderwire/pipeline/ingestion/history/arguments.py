"""Check the arguments of an import. Needs no session, and the functions raise OptionError."""

from collections.abc import Iterable, Mapping
from os import PathLike, fspath
from pathlib import Path
from typing import Any

from orderwire.base.tabular.locations import Location, files_under, locate, open_input
from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding.declarations import charset_name
from orderwire.pipeline.decoding.formats.csv import delimiter_of
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.decoding.time_zones import checked_zones
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.history.blocks import TextFile
from orderwire.pipeline.ingestion.history.options import DATE_ORDERS, ImportOptions
from orderwire.pipeline.ingestion.history.templates import TagNames
from orderwire.pipeline.ingestion.typed.landing import check_table_name
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.bags.files import HEAD_BYTES, is_bag_content

SUFFIXES = (".csv", ".tsv", ".txt", ".dat", ".log", ".json", ".jsonl", ".ndjson", ".lp", ".line")

Paths = Iterable[str | PathLike[str]] | str | PathLike[str]


def checked_options(given: Mapping[str, Any]) -> ImportOptions:
    """Validate the keyword arguments of `import_history`, and return them as options."""
    values = {name: given[name] for name in ImportOptions.__struct_fields__ if given.get(name)}
    if (good := given.get("good_quality")) is not None:
        listed = [good] if isinstance(good, str | int) else good
        values["good_quality"] = tuple(str(each).strip() for each in listed)
    for name in values.keys() & {"time_field", "tag_list", "tag"}:
        values[name] = (values[name],) if isinstance(values[name], str) else tuple(values[name])
    for name, choices in (("date_order", DATE_ORDERS), ("epoch_unit", EPOCH_MICROSECONDS)):
        if name in values and values[name] not in choices:
            words = name.replace("_", " ")
            raise OptionError(f"{words} {values[name]!r}; expected {', '.join(choices)}")
    if "time_zone" in values:
        values["time_zone"], values["topic_zones"] = checked_zones(values["time_zone"])
    if "charset" in values:
        values["charset"] = charset_name(values["charset"])
    if "csv_delimiter" in values:
        values["csv_delimiter"] = delimiter_of(values["csv_delimiter"])
    options = ImportOptions(**values)
    if {"#", "+", "*", "**"} & {*options.topic.split("/")} or not options.topic.isprintable():
        raise OptionError(
            f"topic {options.topic!r} must be the name of the imported readings' topic, such as "
            "plant/boiler, without wildcards"
        )
    options.tag_settings()  # it parses the tag lists
    TagNames(options.tag)
    return options


def check_table(lake: Lake, table: str) -> None:
    """Accept a tag table, or the name of a new one."""
    check_table_name(lake, table)
    if (stored := lake.snapshot(table)) is not None and not is_tag_table(stored.columns.names):
        raise OptionError(
            f"table {table} is not a tag table; import into a table of --format tags, or a new one"
        )


def find_files(given: Paths, lake: Lake) -> tuple[list[TextFile], list[Location]]:
    """Return the given files and folders' text files, and the folders' other files.

    A text file in a folder is one with one of the `SUFFIXES`.
    """
    sizes: dict[Location, int] = {}
    others: list[Location] = []
    for each in [given] if isinstance(given, str | PathLike) else given:
        path = locate(fspath(each)).absolute()
        if not path.is_dir():
            sizes[path] = _size_of(path)
            continue
        inside = {
            file: info.size
            for file, info in files_under(path).items()
            if "/." not in str(file).removeprefix(str(path))
            and not str(file).startswith(f"{lake.root}/")
        }
        wanted = {file: size for file, size in inside.items() if _is_text_name(file)}
        if not wanted:
            raise OptionError(
                f"{path} has no file that ends in {', '.join(SUFFIXES)} or .gz; name the files "
                "themselves, or omit --table for bags"
            )
        sizes |= wanted
        others += [file for file in inside if file not in wanted]
    return [TextFile(*each) for each in sizes.items()], [f for f in others if f not in sizes]


def refuse_text_files(given: Iterable[str]) -> None:
    """Explain that files which were given as bags need a table."""
    for path in map(locate, given):
        if _is_text_name(path) and path.exists() and not path.is_dir() and _size_of(path):
            with open_input(path) as opened:
                if not is_bag_content(opened.read(HEAD_BYTES)):
                    raise OptionError(f"{path} is not a bag; to import readings, add --table NAME")


def _is_text_name(path: Location) -> bool:
    return path.name.lower().endswith((*SUFFIXES, ".gz"))


def _size_of(path: Location) -> int:
    if not path.exists():
        raise OptionError(f"{path} does not exist")
    if isinstance(path, Path) and not path.is_file():
        raise OptionError(f"{path} is not a regular file; save its content to one first")
    try:
        with open_input(path) as opened:
            return int(opened.size())
    except OSError as error:
        raise OptionError(f"cannot read {path}: {error}") from None
